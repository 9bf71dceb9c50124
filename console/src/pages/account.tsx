// The user's own quota, password and API tokens.
import { useState } from 'preact/hooks';
import { send } from '../api/client';
import { logOut, user } from '../state/login';
import { bytes, cores, limit, quantity } from '../text';
import { Field, FormDialog } from '../ui/dialog';
import { Facts, Heading, Panel, Usage } from '../ui/show';
import { Tokens } from '../ui/tokens';

export function Account() {
  const [changing, setChanging] = useState(false);
  if (!user.value) return null;
  const { username, role, quota, used, provider, groups = [] } = user.value;
  const { sessions, cpu, memory, gpu = 0, disk } = used;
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
            ['CPU', <Usage label="CPU" used={quantity(cpu)} total={limit(quota.cpu)} format={cores} />],
            ['Memory', <Usage label="Memory" used={quantity(memory)} total={limit(quota.memory)} format={bytes} />],
            ['GPUs', <Usage label="GPUs" used={gpu} total={quota.gpu ?? null} />],
            ['Disk', disk && <Usage label="Disk" used={quantity(disk)} total={limit(quota.disk)} format={bytes} />],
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
    await logOut('Your new password is stored. Log in with it.');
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
