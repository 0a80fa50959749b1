// An OpenID provider for tests/it/browser/sign_on.rs:  node provider.js CLIENT_SECRET REDIRECT_URI...
// It prints its issuer, and ends with its input. Each line of input is the plan for the next sign-ins, and gets a line back:
//   person        the claims of whoever signs in
//   userinfoOnly  keep those claims out of the ID token
//   newKey        replace the signing key
//   token         claims to overwrite in the ID token, which is then signed again
//   foreignKey    sign that token with a key that is not published
//   query         parameters to overwrite when the browser is sent back
import { generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import Provider from "oidc-provider";

// The library prints advice for production, and the test reads standard output.
console.info = console.warn = () => {};

const [secret, ...callbacks] = process.argv.slice(2);
const server = createServer((request, response) => handle(request, response)).listen(0, "127.0.0.1");
await once(server, "listening");
// For a browser this is another site than 127.0.0.1, so its rules for cookies apply as at a customer.
const issuer = `http://localhost:${server.address().port}`;
let plan = {};
let handle = makeProvider();

console.log(issuer);
for await (const line of createInterface({ input: process.stdin })) {
  plan = JSON.parse(line);
  if (plan.newKey) handle = makeProvider();
  console.log("ready");
}
process.exit();

function makeKey() {
  return generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey;
}

function makeProvider() {
  const key = makeKey();
  const provider = new Provider(issuer, {
    clients: [{ client_id: "ringfort", client_secret: secret, redirect_uris: callbacks }],
    jwks: { keys: [key.export({ format: "jwk" })] },
    cookies: { keys: [randomUUID()] },
    claims: { profile: ["preferred_username", "email_verified"], groups: ["groups"] },
    conformIdTokenClaims: false,
    pkce: { required: () => true },
    ttl: { AccessToken: 600, Grant: 600, IdToken: 600, Interaction: 600, Session: 600 },
    // The library's own pages load a font from the internet.
    features: { devInteractions: { enabled: false } },
    renderError: (context, error) => void (context.body = error),
    // The claims are in one place only, so a sign-in shows which one was read.
    findAccount: (_context, sub) => ({
      accountId: sub,
      claims: (use) => (use === (plan.userinfoOnly ? "userinfo" : "id_token") ? plan.person : { sub }),
    }),
  });
  provider.use(async (context, next) => {
    if (context.path.startsWith("/interaction/")) return interact(provider, context);
    await next();
    if (plan.token && context.body?.id_token) {
      context.body.id_token = alter(context.body.id_token, plan.foreignKey ? makeKey() : key);
    }
    const location = context.response.get("location");
    if (plan.query && callbacks.some((callback) => location?.startsWith(callback))) {
      const url = new URL(location);
      for (const [name, value] of Object.entries(plan.query)) url.searchParams.set(name, value);
      context.redirect(url.href);
    }
  });
  return provider.callback();
}

// It takes a click, so that the way back begins on this site.
async function interact(provider, context) {
  if (context.method === "GET") {
    context.body =
      '<!doctype html><link rel="icon" href="data:,"><form method="post"><button id="agree">Agree</button></form>';
    return;
  }
  const { params } = await provider.interactionDetails(context.req, context.res);
  const accountId = plan.person.sub;
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  context.status = 303;
  context.redirect(await provider.interactionResult(context.req, context.res, result));
}

function alter(token, key) {
  const [header, payload] = token.split(".");
  const claims = { ...JSON.parse(Buffer.from(payload, "base64url")), ...plan.token };
  const signed = `${header}.${Buffer.from(JSON.stringify(claims)).toString("base64url")}`;
  return `${signed}.${sign("sha256", Buffer.from(signed), key).toString("base64url")}`;
}
