// Parts that the pages of commands and rollouts share.
import { send } from '../api/client';
import { memberText } from '../api/json_text';
import type { Command } from '../api/types';
import { to } from '../router';
import { isOperator } from '../state/login';
import { visible } from '../text';
import { ActionButton } from '../ui/action_button';
import { Panel, State } from '../ui/show';

const IN_FLIGHT: readonly string[] = ['pending', 'sent', 'acknowledged'];

export function isInFlight(command: Command): boolean {
  return IN_FLIGHT.includes(command.status);
}

/** The status of a rollout or of one of its agents. Unlike a session, one that runs has not reached its goal. */
export function Progress({ status }: { status: string }) {
  return status === 'running' ? <State value={status} tone="busy" /> : <State value={status} />;
}

/** Only operators have the page of an agent. */
export function AgentLink({ id }: { id: string }) {
  return isOperator.value ? <a href={to(['agents', id])}>{id}</a> : id;
}

/** Shows a member of a record as the agent or the sender has written it. */
export function JsonPanel({ title, record, member }: { title: string; record: string; member: string }) {
  return (
    <Panel title={title}>
      <pre class="output" tabIndex={0}>
        {visible(memberText(record, member))}
      </pre>
    </Panel>
  );
}

export function CommandButton({ command }: { command: Command }) {
  const act = (action: string) => send('POST', `/commands/${command.commandId}/${action}`);
  const name = `${command.action} of ${command.sessionId ?? command.agentId}`;
  // Only custom actions have a sender, and their handlers can be asked to stop.
  if (!command.sender && !isOperator.value) return null;
  if (isInFlight(command) && (command.status !== 'acknowledged' || command.sender)) {
    if (command.stopRequested) return <span class="muted">Stopping</span>;
    return (
      <ActionButton key="cancel" onClick={() => act('cancel')} aria-label={`Cancel ${name}`}>
        Cancel
      </ActionButton>
    );
  }
  if (['failed', 'cancelled', 'expired'].includes(command.status) && !command.trimmed && !command.rollout) {
    return (
      <ActionButton key="retry" onClick={() => act('retry')} aria-label={`Retry ${name}`}>
        Retry
      </ActionButton>
    );
  }
  return null;
}
