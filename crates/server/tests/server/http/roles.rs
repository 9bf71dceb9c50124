//! Sends every request of the API as every kind of caller, and compares the results with the table in `docs/reference/permissions.md`.
//!
//! `REGENT_UPDATE_GOLDEN=1` writes the table. A route without a case fails the test.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use regent_harness::wire::PASSWORD;
use reqwest::Method;
use serde_json::{Value, json};

use super::issuer::Key;
use crate::harness::{IdleAgent, Node};

/// Columns of the table. The records in the requests belong to `owner` and are on `its agent`.
const CALLERS: [&str; 7] = [
    "no token",
    "other agent",
    "its agent",
    "other user",
    "owner",
    "operator",
    "admin",
];

/// One request per line: `METHOD PATH | variant | body | option`. `$name` is a field of [`Records`].
///
/// Options: `shows TEXT` permits the request only if the response contains the text. `ends` replaces the records after a
/// success. `hides` takes 400 for a refusal. A number is a status that follows the check of the permission, besides 2xx and 409.
const CASES: &str = r#"
POST /auth/login | | {"username":"$user","password":"$password"}
POST /auth/logout | | | ends
POST /auth/link | needs the token of a link
POST /auth/renew | needs the renewal secret | {"token":"a","renewalSecret":"wrong"}
GET /auth/me
GET /auth/providers
POST /auth/jwt | | {"jwt":"$jwt"}
POST /auth/oidc | | {"provider":"none","origin":""} | 404
POST /auth/oidc/token | | {"provider":"none","origin":"","verifier":"","state":"","code":""} | 404
POST /auth/device | | {"provider":"none"} | 404
POST /auth/device/token | | {"provider":"none","deviceCode":"a"} | 404
GET /identity-providers
GET /identity-providers/$provider
PUT /identity-providers/$provider | | {"issuer":"https://a","audiences":["a"],"userClaim":"sub","rules":[]}
POST /identity-providers/$provider/link | | {"user":"none"} | 404
POST /identity-providers/$provider/test | | {"jwt":"a"}
DELETE /identity-providers/$provider | | | ends
GET /sessions | | | shows $session
GET /sessions?user=$user | `?user=` | | shows $session
POST /sessions | | {"template":"sleep","user":"$user","whenFull":"queue"}
POST /sessions | template reserved for the owner | {"template":"$reserved","whenFull":"queue"}
POST /sessions | with a secret of the owner | {"template":"sleep","user":"$user","secrets":{"A":"$secret"},"whenFull":"queue"}
GET /sessions/$session
GET /sessions/$closed | variables of the template | | shows hunter2
GET /sessions/$session | values of its own variables | | shows hunter2
PATCH /sessions/$session | | {"tags":["a"]}
DELETE /sessions/$session
POST /sessions/$session/restart
PUT /sessions/$session/hibernate
PUT /sessions/$session/wake
POST /sessions/$session/heartbeat
POST /sessions/$session/open
GET /sessions/$ended/usage
GET /sessions/$session/timeline
GET /sessions/$ended/ports/80
GET /sessions/$ended/logs | | | 404
GET /sessions/$ended/exec?command=true
GET /sessions/$ended/files?path=a
PUT /sessions/$ended/files?path=a
GET /sessions/$closed/exec?command=true | `allowExec: false`
GET /sessions/$closed/files?path=a | `allowExec: false`
PUT /sessions/$closed/files?path=a | `allowExec: false`
POST /sessions/$session/share | | {"group":"a"}
POST /sessions/$session/unshare | | {"group":"a"}
GET /sessions/$shared | shared
POST /sessions/$shared/open | shared
GET /sessions/$shared/usage | shared
GET /sessions/$shared/timeline | shared
GET /sessions/$shared/ports/80 | shared
GET /sessions/$shared/logs | shared | | 404
GET /sessions/$shared/exec?command=true | shared
GET /sessions/$shared/files?path=a | shared
PUT /sessions/$shared/wake | shared
DELETE /sessions/$shared | shared
POST /sessions/$shared/share | shared | {"group":"a"}
GET /agents | | | shows $agent
POST /agents/register | | {"agentId":"$agent"}
POST /agents/register | `allowedUsers` | {"agentId":"$agent","allowedUsers":[]}
POST /agents/register | `senders` | {"agentId":"$agent","senders":{}}
GET /agents/connect?agent_id=$agent | | | ends
GET /agents/streams/1-00000000000000000000000000000000?agent_id=$agent | | | 404
GET /agents/$agent
GET /agents/$served | the owner is a sender
POST /agents/$agent/cordon
POST /agents/$agent/drain
POST /agents/$agent/uncordon
POST /agents/$agent/lost
POST /agents/$agent/token
POST /agents/$agent/commands | | {"action":"ping"}
POST /agents/$served/commands | the owner is a sender | {"action":"ping"}
POST /agents/$served/commands | as before, with an action of sessions | {"action":"stop_session","sessionId":"$session"}
GET /agents/$agent/homes | needs the key of the connection
POST /agents/$agent/homes/jobs | needs the key of the connection | {"homeId":1,"periodic":false}
POST /agents/$agent/homes/reports | needs the key of the connection | {"homeId":1,"ticket":1,"result":"missing"}
GET /agents/$agent/homes/files?repository=a&name=config | needs the key of the connection
PUT /agents/$agent/homes/files?repository=a&name=config | needs the key of the connection
DELETE /agents/$agent?force=true | | | ends
GET /commands?session=$session | | | shows $command
GET /commands/$command
POST /commands/$command/cancel
POST /commands/$command/retry
GET /commands/$sent | sent by the owner
POST /commands/$sent/cancel | sent by the owner
POST /commands/$sent/retry | sent by the owner
DELETE /commands/$command | | | ends
DELETE /commands/$sent | sent by the owner | | ends
POST /rollouts | the owner is a sender | {"region":"$served","action":"ping"} | hides
GET /rollouts?limit=1000 | | | shows $rollout
GET /rollouts/$rollout
GET /rollouts/$rollout/agents
POST /rollouts/$rollout/cancel
POST /rollouts/$rollout/retry
DELETE /rollouts/$rollout | | | ends
GET /leases | | | shows $lease
GET /leases/$lease
GET /leases/$lease/watch
POST /leases/$lease/acquire | | {"holder":"a","ttlMs":60000}
POST /leases/user%2F$user%2Fa/acquire | `user/OWNER/...` | {"holder":"a","ttlMs":60000}
POST /leases/$prefix-a/acquire | prefix reserved for the owner | {"holder":"a","ttlMs":60000}
GET /leases/agent%2F$agent/watch | `agent/ID`
POST /leases/$lease/renew | | {"token":$fencing}
POST /leases/$lease/verify | | {"token":$fencing}
POST /leases/$lease/release | | {"token":$fencing} | ends
DELETE /leases/$lease
GET /lease-prefixes
PUT /lease-prefixes/$prefix | | {"users":["$user"]}
DELETE /lease-prefixes/$prefix | | | ends
GET /homes?user=$user | `?user=`
GET /homes/none?user=$user | | | 404
DELETE /homes/none?user=$user | | | 404
POST /homes/none/undelete?user=$user | | | 404
POST /homes/none/assign?user=$user | | {"user":"$user"} | 404
POST /homes/none/save?user=$user | | | 404
POST /homes/none/revert?user=$user | | {"snapshot":"a"} | 404
POST /homes/none/clone?user=$user | | {"name":"a"} | 404
DELETE /homes/none/notices?user=$user | | | 404
DELETE /homes/none/snapshots?user=$user&snapshot=a | | | 404
GET /homes/none/history?user=$user | | | 404
GET /homes/none/files?user=$user | also needs the rights of `exec` | | 404
GET /homes/none/export?user=$user | also needs the rights of `exec` | | 404
GET /homes/none/key?user=$user | also needs the rights of `exec` | | 404
GET /templates | | | shows $template
GET /templates | reserved for the owner | | shows $reserved
GET /templates/$template
GET /templates/$reserved | reserved for the owner
GET /templates/$template | values of variables | | shows hunter2
POST /templates | | {"metadata":{"name":"$template"},"spec":{"command":["true"]}}
PUT /templates/$template | | {"metadata":{"name":"$template"},"spec":{"command":["true"]}}
DELETE /templates/$template | | | ends
GET /secrets | those of the owner | | shows $secret
GET /secrets?scope=templates | `?scope=templates`
PUT /secrets/any | for the caller | {"value":"a"}
PUT /secrets/any?scope=templates | `?scope=templates` | {"value":"a"}
DELETE /secrets/any | of the caller | | 404
DELETE /secrets/any?scope=templates | `?scope=templates` | | 404
GET /users | | | shows $user
POST /users | | {"username":"$user","password":"$password"}
PUT /users/$user/quota | | {}
PATCH /users/$user/quota | | {}
PUT /users/$user/role | | {"role":"user"}
PUT /users/$user/groups | | {"groups":["$reserved"]}
PUT /users/$user/password | | {"password":"$password","currentPassword":"$password"}
PATCH /users/$user | | {"role":"user"}
DELETE /users/$user | | | ends
GET /tokens?limit=1000 | | | shows $token
POST /tokens | | {"user":"$user"}
POST /tokens | permanent, for the caller | {"permanent":true}
POST /tokens | join token for agents | {"join":"agent:*","expiresIn":"1h"}
POST /tokens | join token for nodes | {"join":"node","expiresIn":"1h"}
POST /tokens | join token that replaces a machine | {"join":"agent-replacing:a","expiresIn":"1h"}
POST /tokens | link to the console | {"join":"console","expiresIn":"1h"}
DELETE /tokens/$token | | | ends
DELETE /tokens/$key | token of the agent | | ends
GET /events?after=$start&kinds=template,session | of sessions | | shows $session
GET /events?after=$start&kinds=template,agent | of agents | | shows $agent
GET /events?after=$start&kinds=template,command | of commands | | shows $command
GET /events?after=$start&kinds=template,rollout | of rollouts | | shows $rollout
GET /events?after=$start&kinds=template,lease | of leases | | shows $lease
GET /events?after=$start&kinds=template,lease | of lease prefixes | | shows $prefix
GET /events?after=$start&kinds=template,user | of users | | shows $user
GET /events?after=$start&kinds=template,secret | of secrets | | shows $secret
GET /events?after=$start&kinds=template,token | of tokens | | shows $token
GET /events?after=$start&kinds=template,provider | of identity providers | | shows $provider
GET /events?after=$start&kinds=template | of templates | | shows $template
GET /events?after=$start&kinds=template | of templates reserved for the owner | | shows $reserved
GET /cluster
GET /cluster/history
GET /cluster/backup
GET /cluster/recovery-key | | | 409
POST /cluster/transfer | | {"to":1}
POST /cluster/unfreeze | |
POST /cluster/confirm-accounts | |
POST /cluster/stores/1/give-up | | | 409
DELETE /cluster/members/1
POST /cluster/machines | needs a join token | {"name":"a","agentToken":"00000000000000000000000000000000"}
POST /cluster/machines/check | needs a join token | {"name":"a","agentToken":"00000000000000000000000000000000"}
GET /cluster/ca
POST /cluster/rotate-keys
GET /cluster/budget
PUT /cluster/budget | | {"budget":"2Gi"}
GET /cluster/default-quota
PUT /cluster/default-quota | | {}
PATCH /cluster/default-quota | | {}
GET /cluster/browser-access
PUT /cluster/browser-access | | {"consoleUrl":"https://console.test","sessionDomain":"apps.test","source":"external"}
DELETE /cluster/browser-access
GET //livez
GET //readyz
GET //health
GET //version
GET //metrics
GET //openapi.json
"#;

#[tokio::test(flavor = "multi_thread")]
async fn every_role_gets_what_the_documents_say() {
    let node = Node::start().await;
    node.user("bob", "user").await;
    node.user("olga", "operator").await;
    let mut records = Records::create(&node, 0).await;
    let mut untested = documented_routes();
    let routes = untested.clone();
    let mut table = format!("| request | {} |\n", CALLERS.join(" | "));
    writeln!(table, "| --- |{}", " :-: |".repeat(CALLERS.len())).unwrap();
    for case in CASES.trim().lines().map(Case::parse) {
        let route = case.route(&routes);
        let label = format!("`{}` {}", route.replace("/api/v1", ""), case.variant);
        write!(table, "| {} |", label.trim()).unwrap();
        untested.remove(route);
        for caller in 0..CALLERS.len() {
            let is_permitted = case.send(&node, &records, caller).await;
            table.push_str(if is_permitted { " yes |" } else { " |" });
            if is_permitted && case.option == "ends" {
                records = Records::create(&node, records.number + 1).await;
            }
        }
        table.push('\n');
    }
    assert!(untested.is_empty(), "add a case for {untested:?}");
    compare_with_page(&table);
}

/// Compares a table with the one in `docs/reference/permissions.md` that has the same head.
pub(super) fn compare_with_page(table: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/permissions.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let start = page.find(table.lines().next().unwrap()).unwrap();
    let end = start + page[start..].find("\n\n").unwrap() + 1;
    if std::env::var_os("REGENT_UPDATE_GOLDEN").is_some() {
        std::fs::write(path, [&page[..start], table, &page[end..]].concat()).unwrap();
    } else {
        for (found, documented) in table.lines().zip(page[start..].lines()) {
            assert_eq!(
                found, documented,
                "the API differs from docs/reference/permissions.md"
            );
        }
        assert_eq!(table, &page[start..end]);
    }
}

/// Returns `METHOD PATH` of each operation in the OpenAPI document.
fn documented_routes() -> BTreeSet<String> {
    let document: Value = serde_json::from_str(regent_server::openapi_json()).unwrap();
    let mut routes = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        let methods = methods.as_object().unwrap().keys();
        routes.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    routes
}

struct Case {
    method: &'static str,
    path: String,
    variant: &'static str,
    body: &'static str,
    option: &'static str,
}

impl Case {
    fn parse(line: &'static str) -> Self {
        let mut columns = line.split('|').map(str::trim);
        let mut next = || columns.next().unwrap_or_default();
        let (method, path) = next().split_once(' ').unwrap();
        Self {
            method,
            path: match path.strip_prefix("//") {
                Some(path) => format!("/{path}"),
                None => format!("/api/v1{path}"),
            },
            variant: next(),
            body: next(),
            option: next(),
        }
    }

    /// Returns the route that serves the request. Fixed segments sort before parameters.
    fn route<'a>(&self, routes: &'a BTreeSet<String>) -> &'a String {
        let request = format!("{} {}", self.method, self.path.split('?').next().unwrap());
        let serves = |route: &&String| {
            let mut segments = route.split('/').zip(request.split('/'));
            route.split('/').count() == request.split('/').count()
                && segments.all(|(pattern, segment)| pattern == segment || pattern.starts_with('{'))
        };
        routes.iter().find(serves).expect(&request)
    }

    /// Returns whether the caller was permitted.
    async fn send(&self, node: &Node, records: &Records, caller: usize) -> bool {
        let (method, path) = (Method::from_bytes(self.method.as_bytes()).unwrap(), &self.path);
        let mut request = node
            .with_token(&records.tokens[caller])
            .request(method, &records.fill(path));
        if ["/connect", "/streams/", "/ports/", "/exec"]
            .iter()
            .any(|part| path.contains(part))
        {
            request = request
                .header("connection", "upgrade")
                .header("upgrade", "websocket")
                .header("sec-websocket-version", "13")
                .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==");
        }
        let mut response = request.body(records.fill(self.body)).send().await.unwrap();
        let status = response.status().as_u16();
        let is_hidden = status == 404 && [path, self.body].iter().any(|text| text.contains("$reserved"));
        if matches!(status, 401 | 403) || is_hidden || (status == 400 && self.option == "hides") {
            return false;
        }
        if !(status < 300 || status == 409 || status.to_string() == self.option) {
            let (caller, body) = (CALLERS[caller], response.text().await);
            panic!("{} {path} as {caller}: {status} {body:?}", self.method);
        }
        let Some(wanted) = self.option.strip_prefix("shows ") else {
            return true;
        };
        // An event stream has no end, so it is read until the last of the records.
        let (mut body, last) = (String::new(), records.fill(r#""subject":"$template""#));
        while !body.contains(&last)
            && let Some(chunk) = response.chunk().await.unwrap()
        {
            body.push_str(&String::from_utf8_lossy(&chunk));
        }
        body.contains(&format!("{:?}", records.fill(wanted)))
    }
}

/// One record of each kind, and an API token of each caller.
struct Records {
    number: usize,
    fields: Vec<(&'static str, String)>,
    tokens: [String; CALLERS.len()],
    _connection: IdleAgent,
}

impl Records {
    async fn create(node: &Node, number: usize) -> Self {
        let post = async |path: &str, body: Value| {
            let reply = node.post(&format!("/api/v1{path}"), body).await;
            assert!(reply.status < 300, "{reply:?}");
            reply.body
        };
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let start = format!("{}.999", node.get("/api/v1/users").await.header("x-regent-index"));
        let [user, agent, session, ended, lease, prefix, template] =
            ["user", "agent", "session", "ended", "lease", "prefix", "template"]
                .map(|noun| format!("{noun}{number}"));

        let owner = node.user(&user, "user").await;
        let token = post("/tokens", json!({ "user": user })).await;
        let secret = format!("secret{number}");
        owner
            .put(&format!("/api/v1/secrets/{secret}"), json!({ "value": "a" }))
            .await
            .is(201);
        let connection = node.idle_agent(&agent).await;
        post("/agents/register", json!({ "agentId": agent, "region": agent })).await;
        let key = post(&format!("/agents/{agent}/token"), Value::Null).await;
        for (name, region) in [(&session, &*agent), (&ended, "nowhere")] {
            let body = json!({
                "name": name, "user": user, "template": "sleep", "placement": { "region": region }, "whenFull": "queue",
                "env": { "A": "hunter2" },
            });
            post("/sessions", body).await;
        }
        node.delete(&format!("/api/v1/sessions/{ended}")).await.is(202);
        let commands = node.get(&format!("/api/v1/commands?session={session}")).await;
        let served = format!("served{number}");
        post(
            "/agents/register",
            json!({ "agentId": served, "region": served, "senders": { "users": [user] } }),
        )
        .await;
        let send = format!("/api/v1/agents/{served}/commands");
        let sent = owner.post(&send, json!({ "action": "ping" })).await.is(202);
        let rollout = format!("rollout{number}");
        let body = json!({ "name": rollout, "region": served, "action": "ping" });
        owner.post("/api/v1/rollouts", body).await.is(201);
        let acquire = format!("/api/v1/leases/{lease}/acquire");
        let request = json!({ "holder": "a", "ttlMs": 3_600_000 });
        let grant = owner.post(&acquire, request).await.is(200);
        let reserve = format!("/api/v1/lease-prefixes/{prefix}");
        node.put(&reserve, json!({ "users": [user] })).await.is(200);
        let (provider, signer) = (format!("provider{number}"), Key::new("a"));
        let jwt = signer.sign(&json!({ "iss": provider, "aud": "a", "sub": provider, "exp": u32::MAX }));
        let settings = json!({
            "issuer": provider, "audiences": ["a"], "keys": { "keys": [signer.jwk()] }, "userClaim": "sub",
            "rules": [{ "claims": { "aud": "a" }, "role": "user" }],
        });
        node.put(&format!("/api/v1/identity-providers/{provider}"), settings)
            .await
            .is(200);
        let restricted = restricted_records(node, &user, number).await;
        let spec = json!({ "command": ["true"], "env": [{ "name": "A", "value": "hunter2" }] });
        post(
            "/templates",
            json!({ "metadata": { "name": template }, "spec": spec }),
        )
        .await;

        let token_of = async |user: &str| text(&post("/tokens", json!({ "user": user })).await["token"]);
        let tokens = [
            String::new(),
            text(&post("/agents/other/token", Value::Null).await["token"]),
            text(&key["token"]),
            token_of("bob").await,
            owner.token().to_owned(),
            token_of("olga").await,
            token_of("admin").await,
        ];
        let fields = vec![
            ("$user", user),
            ("$password", PASSWORD.to_owned()),
            ("$agent", agent),
            ("$session", session),
            ("$ended", ended),
            ("$lease", lease),
            ("$secret", secret),
            ("$prefix", prefix),
            ("$template", template),
            ("$token", text(&token["id"])),
            ("$key", text(&key["id"])),
            ("$command", text(&commands.body["commands"][0]["commandId"])),
            ("$served", served),
            ("$rollout", rollout),
            ("$sent", text(&sent.body["commandId"])),
            ("$fencing", grant.body["token"].to_string()),
            ("$provider", provider),
            ("$jwt", jwt),
            ("$start", start),
        ];
        Self {
            number,
            fields: [fields, restricted].concat(),
            tokens,
            _connection: connection,
        }
    }

    fn fill(&self, text: &str) -> String {
        let fields = self.fields.iter();
        fields.fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }
}

/// Creates a template that is reserved for the owner and forbids `exec`, an ended session of it, and an ended session that is
/// shared with the other user.
async fn restricted_records(node: &Node, user: &str, number: usize) -> Vec<(&'static str, String)> {
    let [reserved, closed, shared] = ["reserved", "closed", "shared"].map(|word| format!("{word}{number}"));
    let groups = json!({ "groups": [reserved] });
    node.put(&format!("/api/v1/users/{user}/groups"), groups)
        .await
        .is(200);
    let env = json!([{ "name": "A", "value": "hunter2" }]);
    let spec = json!({ "command": ["true"], "env": env, "allowedGroups": [reserved], "allowExec": false });
    let template = json!({ "metadata": { "name": reserved }, "spec": spec });
    node.post("/api/v1/templates", template).await.is(201);
    for (name, template) in [(&closed, &*reserved), (&shared, "sleep")] {
        let body = json!({
            "name": name, "user": user, "template": template, "placement": { "region": "nowhere" }, "whenFull": "queue",
        });
        node.post("/api/v1/sessions", body).await.is(202);
        node.delete(&format!("/api/v1/sessions/{name}")).await.is(202);
    }
    let share = format!("/api/v1/sessions/{shared}/share");
    node.post(&share, json!({ "user": "bob" })).await.is(200);
    vec![("$reserved", reserved), ("$closed", closed), ("$shared", shared)]
}
