// The company's OIDC provider. It accepts any name and password, and has the client that the guide asks for.
import { readFileSync } from 'node:fs';
import https from 'node:https';
import Provider from 'oidc-provider';

const [, redirect] = /redirect URI `(.*?)`/.exec(readFileSync('team.md', 'utf8'));
const provider = new Provider('https://login.example.org', {
  clients: [
    {
      client_id: 'regent',
      client_secret: readFileSync('client.secret', 'utf8').trim(),
      redirect_uris: [redirect],
    },
  ],
  claims: { openid: ['sub'], email: ['email', 'email_verified'], groups: ['groups'] },
  findAccount: (_, id) => ({
    accountId: id,
    claims: () => ({ sub: id, email: `${id}@example.org`, email_verified: true, groups: ['staff'] }),
  }),
});
// The pages of the provider would load a font from the internet.
provider.use(async (context, next) => {
  await next();
  if (typeof context.body === 'string') context.body = context.body.replace(/@import url\(.*?\);/g, '');
});
https
  .createServer({ cert: readFileSync('login.pem'), key: readFileSync('login.key') }, provider.callback())
  .listen(443);
