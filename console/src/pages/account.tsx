// The user's own quota, password and API tokens.
import { useEffect, useState } from 'preact/hooks';
import { poll, send } from '../api/client';
import type { User } from '../api/types';
import { logOut, user } from '../state/login';
import { usageOfUser } from '../state/usage';
import { bytes, cores, quantity } from '../text';
import { Field, FormDialog } from '../ui/dialog';
import { Facts, Heading, Panel, Usage } from '../ui/show';
import { Tokens } from '../ui/tokens';

const DISK_INTERVAL_MS = 5000;

export function Account() {
  const [changing, setChanging] = useState(false);
  const { username = '', role = '', quota = {}, provider, groups = [] } = user.value ?? {};
  const { sessions, cpu, memory, gpu } = usageOfUser(username);
  // Homes and ended sessions count too, so only the cluster knows this sum.
  const [disk, setDisk] = useState(user.value?.used.disk);
  useEffect(() => poll<User>('/auth/me', DISK_INTERVAL_MS, ({ used }) => setDisk(used.disk)), []);
  return (
    <>
      <Heading title="Account" note={`${username}, ${role}${provider ? `, signed in with ${provider}` : ''}`}>
        {!provider && (
          <button type="button" onClick={() => setChanging(true)}>
            Change password
          </button>
        )}
      </Heading>
      {groups.length > 0 && <p>Your groups: {groups.join(', ')}</p>}
      <Panel title="Your sessions reserve">
        <Facts
          facts={[
            ['Sessions', <Usage label="Sessions" used={sessions} total={quota.sessions ?? null} />],
            ['CPU', <Usage label="CPU" used={cpu} total={quantity(quota.cpu) || null} format={cores} />],
            ['Memory', <Usage label="Memory" used={memory} total={quantity(quota.memory) || null} format={bytes} />],
            ['GPUs', <Usage label="GPUs" used={gpu} total={quota.gpu ?? null} />],
            [
              'Disk',
              disk && <Usage label="Disk" used={quantity(disk)} total={quantity(quota.disk) || null} format={bytes} />,
            ],
          ]}
        />
      </Panel>
      <Tokens user={username} />
      {changing && <ChangePassword username={username} onClose={() => setChanging(false)} />}
    </>
  );
}

function ChangePassword({ username, onClose }: { username: string; onClose: () => void }) {
  const submit = async ({ currentPassword, password }: Record<string, string>) => {
    await send('PUT', `/users/${username}/password`, { currentPassword, password });
    // This revokes the tokens of all logins, also that of this tab.
    await logOut();
  };
  return (
    <FormDialog title="Change your password" action="Change password" submit={submit} onClose={onClose}>
      <p>This ends all logins of your account, also this one.</p>
      <Field label="Current password" name="currentPassword" type="password" autocomplete="current-password" />
      <Field
        label="New password"
        name="password"
        type="password"
        required
        hint="8 characters or more"
        autocomplete="new-password"
      />
    </FormDialog>
  );
}
