//! Commands renew their stored login. The tests of the state cover the passing of days.

use std::fs;
use std::process::Stdio;

use regent_harness::{Dev, eventually};
use serde_json::{Value, json};

use super::issuer::Issuer;
use super::{Shell, check};

impl Shell {
    fn login(&self) -> Value {
        self.stored()["contexts"]["c"]["login"].clone()
    }

    fn make_renewal_due(&self) {
        let mut stored = self.stored();
        stored["contexts"]["c"]["login"]["renewal"]["dueAt"] = json!(0);
        let file = tempfile::NamedTempFile::new_in(self.0.path()).unwrap();
        fs::write(&file, stored.to_string()).unwrap();
        file.persist(self.file()).unwrap();
    }

    fn renewal_request(&self) -> Value {
        json!({ "token": self.token("c"), "renewalSecret": self.login()["renewal"]["secret"] })
    }
}

/// Makes the provider answer with an ID token and a refresh token.
fn grant(issuer: &Issuer, claims: Value, refresh_token: &str) {
    issuer.confirm(claims);
    issuer.behaviour.lock().answer["refresh_token"] = json!(refresh_token);
}

async fn signed_in(dev: &Dev, issuer: &Issuer) -> Shell {
    issuer.behaviour.lock().codes["interval"] = json!(1);
    issuer.behaviour.lock().discovery["scopes_supported"] = json!(["offline_access"]);
    dev.api(0)
        .put("identity-providers/corp", issuer.spec(json!({})))
        .await
        .ok(200);
    grant(issuer, json!({}), "refresh-1");
    let shell = Shell::new();
    let url = &dev.file.nodes[0].http;
    shell.expect(&format!("login --context c --url {url}"), 0, "commands renew");
    shell
}

/// Regression: users of Keycloak without the role `offline_access` could not log in.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn login_begins_again_if_the_provider_denies_offline_access_late() {
    let dev = Dev::single();
    let issuer = Issuer::start().await;
    issuer.behaviour.lock().denies_offline_late = true;
    signed_in(&dev, &issuer).await;
    assert_eq!(
        issuer.behaviour.lock().device_scopes,
        ["openid offline_access", "openid"]
    );

    // The same with a list of scopes, and in the test of the provider.
    let spec = issuer.spec(json!({ "scopes": ["offline_access", "profile"] }));
    dev.api(0).put("identity-providers/corp", spec).await.ok(200);
    issuer.behaviour.lock().device_scopes.clear();
    grant(&issuer, json!({}), "refresh-2");
    let (code, tested, notes) = dev.cli(&["provider", "test", "corp"]);
    assert!(code == 0 && tested.contains("Role:"), "{tested}{notes}");
    assert_eq!(
        issuer.behaviour.lock().device_scopes,
        ["openid profile offline_access", "openid profile"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn login_is_renewed_while_the_provider_agrees() {
    let dev = Dev::single();
    let issuer = Issuer::start().await;
    let shell = signed_in(&dev, &issuer).await;
    let redeemed = || issuer.behaviour.lock().redeemed["refresh_token"].clone();
    let first = shell.login();
    assert_eq!(
        issuer.behaviour.lock().device_scopes,
        ["openid offline_access", "openid"]
    );
    assert!(!first.to_string().contains("refresh-1"));

    // Parallel commands renew once. A second renewal would redeem the rotated token.
    grant(&issuer, json!({ "groups": ["staff", "new"] }), "refresh-2");
    shell.make_renewal_due();
    let start = |_| shell.command("whoami").stdout(Stdio::piped()).spawn().unwrap();
    let commands: Vec<_> = (0..10).map(start).collect();
    for command in commands {
        check(&command.wait_with_output().unwrap(), 0, "corp:new");
    }
    assert_eq!(redeemed(), "refresh-1");
    assert_eq!(shell.login()["token"], first["token"]);
    assert!(shell.login()["expiresAt"].as_str() > first["expiresAt"].as_str());

    // Outages and a userinfo without the claims end nothing.
    let bare = json!({ "access_token": "access" });
    for answer in [Value::Null, json!({ "error": "temporarily_unavailable" }), bare] {
        issuer.behaviour.lock().answer = answer;
        shell.make_renewal_due();
        shell.expect("whoami", 0, "failed to renew");
    }

    // Regression: a later rule applied, because only ID tokens have a claim of the first one.
    let claims = issuer.claims(json!({ "groups": ["staff", "ops"] }));
    issuer.behaviour.lock().userinfo = claims;
    shell.make_renewal_due();
    shell.expect("whoami", 0, "lacks claims");

    // The provider sends neither an ID token nor a new refresh token.
    let claims = issuer.claims(json!({ "groups": ["staff", "other"] }));
    issuer.behaviour.lock().userinfo = claims;
    shell.make_renewal_due();
    shell.expect("whoami", 0, "corp:other");

    // A refusal is final, also for a copy of the secret.
    let copy = shell.renewal_request();
    issuer.behaviour.lock().answer = json!({ "error": "invalid_grant" });
    shell.make_renewal_due();
    shell.expect("whoami", 0, "refused the renewal");
    assert_eq!(redeemed(), "refresh-2");
    grant(&issuer, json!({}), "refresh-3");
    assert_eq!(dev.api(0).post("auth/renew", copy).await.status, 401);

    // An account that no rule admits loses its login at once.
    let shell = signed_in(&dev, &issuer).await;
    grant(&issuer, json!({ "groups": ["former"] }), "refresh-4");
    shell.make_renewal_due();
    shell.expect("whoami", 1, "no rule");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn id_token_with_fewer_claims_raises_no_role() {
    let dev = Dev::single();
    let issuer = Issuer::start().await;
    let shell = signed_in(&dev, &issuer).await;
    let mut spec = issuer.spec(json!({ "skipUserinfo": true }));
    let others = json!({ "claims": { "email": "*@example.org" }, "role": "operator" });
    spec["rules"].as_array_mut().unwrap().push(others);
    dev.api(0).put("identity-providers/corp", spec).await.ok(200);

    grant(&issuer, json!({ "groups": null }), "refresh-2");
    shell.make_renewal_due();
    assert!(!shell.expect("whoami", 0, "lacks claims").contains("operator"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn id_token_with_fewer_claims_keeps_the_quota() {
    let dev = Dev::single();
    let admin = dev.api(0);
    let issuer = Issuer::start().await;
    let shell = signed_in(&dev, &issuer).await;
    let mut spec = issuer.spec(json!({ "skipUserinfo": true }));
    spec["rules"] = json!([
        { "claims": { "groups": "staff" }, "role": "user", "quota": { "sessions": 1 } },
        { "claims": { "email": "*@example.org" }, "role": "user", "quota": { "sessions": 9 } },
    ]);
    admin.put("identity-providers/corp", spec).await.ok(200);

    for (groups, sessions) in [(json!(["staff"]), 1), (Value::Null, 1), (json!([]), 9)] {
        grant(&issuer, json!({ "groups": groups }), "refresh-2");
        shell.make_renewal_due();
        assert!(!shell.expect("whoami", 0, "carol").contains("failed to renew"));
        let user = admin.with_token(&shell.token("c")).get("auth/me").await.ok(200);
        assert_eq!(user["quota"]["sessions"], sessions, "{groups}");
    }
}

#[tokio::test]
#[ignore = "variation"]
async fn running_command_renews_a_password_login() {
    let dev = Dev::single();
    let admin = dev.api(0);
    admin.user("anna", "user").await;
    let shell = Shell::new();
    let line = format!("login anna -o json --context c --url {}", dev.file.nodes[0].http);
    assert!(!shell.expect(&line, 0, "commands renew").contains("renewalSecret"));
    let replaced = shell.renewal_request();
    let of_other_login = replaced["renewalSecret"].clone();
    shell.expect(&line, 0, "commands renew");
    assert_eq!(admin.post("auth/renew", replaced).await.status, 401);
    let first = shell.login();

    let mut command = shell.command("lease hold job --ttl 60s -- cat");
    let mut running = command.stdin(Stdio::piped()).spawn().unwrap();
    eventually("the command holds the lease", async || {
        (admin.get("leases/job").await.status == 200).then_some(())
    })
    .await;
    shell.make_renewal_due();
    eventually("the login is renewed", async || {
        (shell.login()["expiresAt"] != first["expiresAt"]).then_some(())
    })
    .await;
    assert!(running.wait().unwrap().success());

    for wrong in [json!(""), first["token"].clone(), of_other_login] {
        let body = json!({ "token": first["token"], "renewalSecret": wrong });
        assert_eq!(admin.post("auth/renew", body).await.status, 401);
    }
    let copy = shell.renewal_request();
    admin.post("auth/renew", copy.clone()).await.ok(200);
    shell.expect("logout", 0, "");
    assert_eq!(admin.post("auth/renew", copy).await.status, 401);
}
