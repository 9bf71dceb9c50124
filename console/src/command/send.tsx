// Dialogs that send a command to one agent, or start a rollout.
import { useState } from 'preact/hooks';
import { parse, read, request, send, withQuery } from '../api/client';
import { withPayload } from '../api/json_text';
import type { Agent, Command, Rollout } from '../api/types';
import { useHold } from '../leave';
import { go, to } from '../router';
import { useQuery } from '../state/query';
import { plural } from '../text';
import { ask, Dialog, Field, Form, FormDialog } from '../ui/dialog';

export function SendCommand({ agent, onClose }: { agent?: Agent; onClose: () => void }) {
  const others = useQuery<{ agents: Agent[] }>(agent ? null : '/agents').data?.agents ?? [];
  const submit = async ({ id = agent?.agentId ?? '', action, payload = '', timeout }: Record<string, string>) => {
    const body = withPayload({ action, ...(timeout && { timeout }) }, payload);
    const command = await send<Command>('POST', `/agents/${encodeURIComponent(id)}/commands`, body);
    go(to(['commands', command.commandId]));
  };
  const title = agent ? `Send a command to ${agent.agentId}` : 'Send a command';
  return (
    <FormDialog title={title} action="Send command" submit={submit} onClose={onClose}>
      {!agent && <Field label="Agent" name="id" required suggestions={others.map((other) => other.agentId)} />}
      <ActionFields agents={agent ? [agent] : others} />
    </FormDialog>
  );
}

export function StartRollout({ onClose }: { onClose: () => void }) {
  const agents = useQuery<{ agents: Agent[] }>('/agents').data?.agents ?? [];
  const submit = async (values: Record<string, string>) => {
    const { name, action, payload = '', timeout, maxParallel, maxFailures } = values;
    const pairs = (values.labels ?? '')
      .split(',')
      .filter((pair) => pair.trim())
      .map(labelOf);
    const fields = {
      labels: Object.fromEntries(pairs),
      action,
      ...(name && { name }),
      ...(timeout && { timeout }),
      ...(maxParallel && { maxParallel: Number(maxParallel) }),
      ...(maxFailures && { maxFailures: Number(maxFailures) }),
    };
    const body = withPayload(fields, payload);
    const selection = pairs.reduce((path, pair) => withQuery(path, { label: pair.join('=') }), '/agents?limit=1');
    const count = async () => (await read<{ total: number }>(selection)).total;
    const total = await count();
    if (total === 0) throw new Error('No agent to which you may send has all these labels. Put commas between them.');
    const pace = maxParallel ? `${maxParallel} at a time` : 'all at the same time';
    const text = `Each agent with these labels runs ${action}, ${pace}. Now they match ${plural(total, 'agent')}.`;
    if (await ask('Start this rollout?', text, 'Start')) {
      const now = await count();
      if (now !== total) throw new Error(`Nothing was started: these labels now match ${plural(now, 'agent')}.`);
      const response = await request('/rollouts', { method: 'POST', body });
      if (response.status === 200) throw new Error(`Nothing was started: rollout ${name} exists. Choose another name.`);
      go(to(['rollouts', (await parse<Rollout>(response)).name]));
    }
  };
  const labels = agents.flatMap((agent) => Object.entries(agent.labels).map((pair) => pair.join('=')));
  return (
    <Dialog title="Start a rollout" onClose={onClose}>
      <Form action="Start rollout" submit={submit} onCancel={onClose}>
        <Field
          label="Labels"
          name="labels"
          required
          hint="Such as role=web, zone=a"
          suggestions={[...new Set(labels)]}
        />
        <ActionFields agents={agents} />
        <div class="columns">
          <Field label="Agents at a time" name="maxParallel" type="number" placeholder="all" />
          <Field
            label="Failures that it tolerates"
            name="maxFailures"
            type="number"
            placeholder="default"
            hint="0 with a limit of agents, otherwise any"
          />
          <Field label="Name" name="name" placeholder="random" />
        </div>
      </Form>
    </Dialog>
  );
}

function labelOf(pair: string): [string, string] {
  const [, key, value] = /^([^=]+?)\s*=\s*(.*)$/.exec(pair.trim()) ?? [];
  if (key === undefined || value === undefined)
    throw new Error('Write each label as KEY=VALUE, with commas between them.');
  return [key, value];
}

function ActionFields({ agents }: { agents: readonly Agent[] }) {
  const [hasPayload, setHasPayload] = useState(false);
  useHold(hasPayload, 'The payload that you have entered will be lost.');
  // `regent agent serve` lists them. The metadata of other agents can be anything.
  const listed = agents.flatMap((agent) => (agent.metadata as { actions?: unknown } | null)?.actions);
  const actions = listed.filter((action) => typeof action === 'string');
  return (
    <>
      <Field label="Action" name="action" required suggestions={[...new Set(actions)]} />
      <label class="field">
        Payload, as JSON
        <textarea
          name="payload"
          rows={4}
          spellcheck={false}
          placeholder="none"
          onInput={(event) => setHasPayload(event.currentTarget.value !== '')}
        />
      </label>
      <Field label="Timeout" name="timeout" placeholder="none" hint="Such as 30s or 10m" />
    </>
  );
}
