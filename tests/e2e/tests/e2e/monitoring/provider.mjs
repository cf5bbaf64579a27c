// Runs npm's oidc-provider, a certified OpenID Connect provider, with its own login pages. Any password is right.
//
// Usage: node provider.mjs INSTALL_DIR REDIRECT_URI. The working directory has provider.pem, provider.key and
// people.json, which is read for every login. The issuer's URL is written to the file `issuer`.

import { once } from 'node:events';
import { readFileSync, renameSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:https';

const [installDir, redirectUri] = process.argv.slice(2);
const { default: Provider } = await import(`${installDir}/node_modules/oidc-provider/lib/index.js`);

const server = createServer({ cert: readFileSync('provider.pem'), key: readFileSync('provider.key') });
await once(server.listen(0, '127.0.0.1'), 'listening');
const issuer = `https://127.0.0.1:${server.address().port}`;
const provider = new Provider(issuer, {
  clients: [{ client_id: 'blockd', client_secret: 'a secret: 100%', redirect_uris: [redirectUri] }],
  claims: { profile: ['preferred_username'], groups: ['groups'] },
  pkce: { required: () => true },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...JSON.parse(readFileSync('people.json'))[sub] }) }),
});
// The pages would load a font from the Internet.
server.on('request', (_, response) => response.setHeader('content-security-policy', "style-src 'unsafe-inline'"));
server.on('request', provider.callback());
writeFileSync('issuer.new', issuer);
renameSync('issuer.new', 'issuer');
