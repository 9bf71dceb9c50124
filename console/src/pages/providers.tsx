// Identity providers with their rules, and a test of the sign-in, for admins.
import { useEffect, useState } from 'preact/hooks';
import { send } from '../api/client';
import type { Provider, ProviderTest, User } from '../api/types';
import { useAll, useQuery } from '../state/query';
import { beginSignIn, testCallback } from '../state/sign_in';
import { plural } from '../text';
import { ask, attempt, Dialog, Field, FormDialog } from '../ui/dialog';
import { Facts, Heading, Panel } from '../ui/show';

export function Providers() {
  const providers = useQuery<{ providers: Provider[] }>('/identity-providers').data?.providers;
  const [asking, setAsking] = useState('');
  const [result, setResult] = useState<ProviderTest | null>(null);
  const test = async (name: string, body: object) =>
    setResult(await send<ProviderTest>('POST', `/identity-providers/${name}/test`, body));
  useEffect(() => {
    const callback = testCallback.value;
    testCallback.value = null;
    if (callback) void attempt(() => test(callback().provider, { callback: callback() }));
  }, []);
  return (
    <>
      <Heading title="Providers" note={providers ? plural(providers.length, 'identity provider') : 'Loading'} />
      {providers?.map((provider) => (
        <Settings key={provider.name} provider={provider} askForJwt={() => setAsking(provider.name)} />
      ))}
      <p class="muted">
        To add or change a provider, run <code>regent provider apply -f FILE</code>.
      </p>
      {asking && (
        <FormDialog
          title={`Test ${asking}`}
          action="Test"
          submit={(values) => test(asking, values)}
          onClose={() => setAsking('')}
        >
          <Field label="JWT" name="jwt" required hint="The test creates no user and no token." />
        </FormDialog>
      )}
      {result && <Result result={result} onClose={() => setResult(null)} />}
    </>
  );
}

function Settings({ provider, askForJwt }: { provider: Provider; askForJwt: () => void }) {
  const { name } = provider;
  const users = useAll<User>(`/users?search=${name}`, 'users').data;
  const count = users ? plural(users.filter((user) => user.provider === name).length, 'user') : 'Loading';
  const remove = async () => {
    const text = 'All its users will be logged out, and can no longer sign in. Their sessions and homes stay.';
    if (await ask(`Delete ${name}?`, text, 'Delete provider'))
      await attempt(() => send('DELETE', `/identity-providers/${name}`));
  };
  const buttons = (
    <div class="provider-actions">
      {provider.clientId && (
        <button type="button" onClick={() => attempt(() => beginSignIn(name, true))}>
          Test sign-in
        </button>
      )}
      {!!provider.audiences?.length && (
        <button type="button" onClick={askForJwt}>
          Test a JWT
        </button>
      )}
      <button type="button" onClick={remove}>
        Delete
      </button>
    </div>
  );
  const rules = provider.rules.map(({ claims, role, quota }, index): [string, string] => {
    const conditions = Object.entries(claims).map(([claim, value]) => `${claim} is ${[value].flat().join(' or ')}`);
    const limits = Object.entries(quota ?? {}).map((limit) => limit.join(' '));
    return [
      `Rule ${index + 1}`,
      `${role} if ${conditions.join(' and ')}${limits.length ? `; quota: ${limits.join(', ')}` : ''}`,
    ];
  });
  return (
    <Panel title={name} link={buttons}>
      <Facts
        facts={[
          ['Issuer', provider.issuer],
          ['Client', provider.clientId],
          ['Redirect URI', provider.clientId && `${location.origin}/console/callback/${name}`],
          ['Audiences', provider.audiences?.join(', ')],
          ['Claim of the name', provider.userClaim],
          ['Claim of the groups', provider.groupsClaim],
          ['Owned names', provider.ownedNames?.join(', ')],
          ['Accounts', count],
          ...rules,
        ]}
      />
    </Panel>
  );
}

function Result({
  result: { user, rule, refusal, claims, missingClaims },
  onClose,
}: {
  result: ProviderTest;
  onClose: () => void;
}) {
  return (
    <Dialog title={user ? 'The sign-in would succeed' : 'The sign-in would fail'} onClose={onClose}>
      {refusal && <p class="error">{refusal}</p>}
      <Facts
        facts={[
          ['Rule', typeof rule === 'number' && rule + 1],
          ['User', user && `${user.username} (${user.id ? 'exists' : 'new'})`],
          ['Role', user?.role],
          ['Groups', user?.groups?.join(', ')],
          ['Missing or unverified', missingClaims.join(', ')],
        ]}
      />
      <pre class="panel output" tabIndex={0}>
        {JSON.stringify(claims, null, 2)}
      </pre>
      <footer>
        <button type="button" onClick={onClose}>
          Close
        </button>
      </footer>
    </Dialog>
  );
}
