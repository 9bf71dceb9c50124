// Dialogs that create a join token for a new agent, and show the command that uses it.
import { useState } from 'preact/hooks';
import { read, send } from '../api/client';
import type { ApiToken } from '../api/types';
import { cluster } from '../state/cluster';
import { Dialog, Field, Form } from '../ui/dialog';
import { Copy } from '../ui/show';

/** Kind of an agent that runs no sessions. */
const ACTIONS = 'actions';

interface Created {
  title: string;
  /** Content of the file `join`, unless the command has the token. */
  token?: string;
  command: string;
  hasActions?: boolean;
}

export function AddAgent({ onClose }: { onClose: () => void }) {
  const [created, setCreated] = useState<Created>();
  if (created) return <Steps created={created} onClose={onClose} />;
  // Machines of a cluster from `regent init` join with one command, under their own name.
  const hasMachines = cluster.value?.members.some((member) => member.name);
  const runtimes = hasMachines ? ['process', 'docker'] : ['docker', 'process', 'kubernetes'];
  const submit = async ({ id = '', kind = '' }: Record<string, string>) => {
    if (id) await requireNew(id);
    if (hasMachines && kind !== ACTIONS) return setCreated(await forMachine(id, kind));
    if (!id) throw new Error('This agent needs an id.');
    setCreated(await forAgent(id, kind));
  };
  return (
    <Dialog title="Add an agent" onClose={onClose}>
      <Form action="Create token" submit={submit} onCancel={onClose}>
        <Field
          label="It runs"
          name="kind"
          options={[...runtimes, ACTIONS]}
          labels={[...runtimes.map((runtime) => `Sessions: ${runtime}`), 'Your own actions']}
        />
        <Field
          label="Agent id"
          name="id"
          required={!hasMachines}
          hint={`A new name, such as web-7${hasMachines ? '. A machine for sessions has its host name by default' : ''}`}
        />
      </Form>
    </Dialog>
  );
}

/** The token of a second agent with the id would end that of the first. */
async function requireNew(id: string): Promise<void> {
  if (!/^[\w.-]+$/.test(id)) throw new Error('An id has letters, digits, dots, hyphens and underscores.');
  const { total } = await read<{ total: number }>(`/agents?ids=${id}`);
  if (total > 0) throw new Error(`Agent ${id} exists. Choose another id, or create a token on its page.`);
}

function createToken(id: string): Promise<ApiToken> {
  return send('POST', '/tokens', { join: `agent:${id || '*'}`, description: `agent ${id}`.trim(), expiresIn: '1h' });
}

async function forMachine(name: string, runtime: string): Promise<Created> {
  const { machineToken } = await createToken(name);
  const flags = `${name && ` --name ${name}`}${runtime === 'docker' ? ' --runtime docker' : ''}`;
  return { title: 'Add a machine', command: `sudo regent join ${machineToken}${flags}` };
}

async function forAgent(id: string, kind: string): Promise<Created> {
  const { token, machineToken } = await createToken(id);
  const servers = (cluster.value?.members ?? []).map((member) => member.http).join(',');
  // The long token names the nodes and their CA.
  const address = machineToken ? '' : ` --servers ${servers}${servers.includes('https://') ? ' --ca-file ca.pem' : ''}`;
  const start = kind === ACTIONS ? `serve ${id} --actions actions` : `run --agent-id ${id} --runtime ${kind}`;
  return {
    title: `Add agent ${id}`,
    hasActions: kind === ACTIONS,
    token: machineToken ?? token ?? '',
    command: `regent agent ${start}${address} --join-token-file join --data data`,
  };
}

function Steps({ created: { title, token, command, hasActions }, onClose }: { created: Created; onClose: () => void }) {
  return (
    <Dialog title={title} onClose={onClose}>
      <ol>
        <li>Install Regent on the machine.</li>
        {hasActions && (
          <li>
            Create the folder <code>actions</code>, with an executable file for each action.
          </li>
        )}
        {token && (
          <li>
            <p>
              Store this token in the file <code>join</code>, with mode 600. The Python and Rust clients accept it, too.
            </p>
            <Copy text={token} label="Copy token" />
          </li>
        )}
        <li>
          <p>Run this there. The token works once, for an hour.</p>
          <Copy text={command} label="Copy command" />
        </li>
      </ol>
      <footer>
        <button type="button" class="primary" onClick={onClose}>
          Done
        </button>
      </footer>
    </Dialog>
  );
}
