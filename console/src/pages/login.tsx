// Login through an identity provider, by password or by API token.

import { useEffect, useState } from 'preact/hooks';
import { send } from '../api/client';
import { BASE } from '../root';
import { logIn, notice, useToken } from '../state/login';
import { beginSignIn } from '../state/sign_in';
import { Field, Form } from '../ui/dialog';

export function Login() {
  const [byToken, setByToken] = useState(false);
  const [providers, setProviders] = useState<{ name: string }[]>([]);
  useEffect(() => {
    document.title = 'Log in · Regent';
    // The other ways to log in report a node that does not answer.
    send<{ providers: typeof providers }>('GET', '/auth/providers').then(
      (list) => setProviders(list.providers),
      () => {},
    );
  }, []);
  return (
    <main class="login">
      <img src={`${BASE}icon.svg`} alt="" width="40" height="40" />
      <h1>Log in to Regent</h1>
      {notice.value && <p role="status">{notice.value}</p>}
      {providers.map(({ name }) => (
        <Form key={`provider ${name}`} action={`Sign in with ${name}`} submit={() => beginSignIn(name)}>
          {null}
        </Form>
      ))}
      {byToken ? (
        <Form key="token" action="Log in" submit={(values) => useToken(values.token ?? '')}>
          <Field label="API token" name="token" type="password" required hint="As printed by regent token create" />
        </Form>
      ) : (
        <Form key="password" action="Log in" submit={(values) => logIn(values.username ?? '', values.password ?? '')}>
          <Field label="User name" name="username" required autocomplete="username" />
          <Field label="Password" name="password" type="password" required autocomplete="current-password" />
        </Form>
      )}
      <button type="button" class="quiet" onClick={() => setByToken(!byToken)}>
        {byToken ? 'Use a password instead' : 'Use an API token instead'}
      </button>
    </main>
  );
}
