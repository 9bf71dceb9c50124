//! Requests to other services fail if the proxy of the environment is unsupported. They once connected directly.

use regent_harness::Dev;
use serde_json::json;

const SOCKS: [(&str, &str); 2] = [("HTTPS_PROXY", "socks5://127.0.0.1:1"), ("NO_PROXY", "")];
const SERVICE: &str = "https://service.invalid";
const REFUSAL: &str = "cannot be used for service.invalid: only http:// proxies are supported";

#[tokio::test]
#[ignore = "variation"]
async fn sign_in_refuses_an_unsupported_proxy() {
    let dev = Dev::start_with_env(&["--nodes", "1"], &SOCKS);
    let api = dev.api(0);
    let provider = json!({
        "issuer": SERVICE, "clientId": "regent", "userClaim": "sub",
        "rules": [{ "claims": { "sub": "alice" }, "role": "user" }],
    });
    api.put("identity-providers/company", provider).await.ok(200);

    let answer = api.post("auth/device", json!({ "provider": "company" })).await;
    assert!(answer.body.to_string().contains(REFUSAL), "{}", answer.body);
}

#[test]
#[ignore = "variation"]
fn download_of_an_icon_refuses_an_unsupported_proxy() {
    let dev = Dev::single();
    let file = dev.path().join("template.json");
    let template = json!({ "metadata": { "name": "app" }, "spec": { "command": ["true"], "icon": SERVICE } });
    std::fs::write(&file, template.to_string()).unwrap();

    let mut apply = dev.command_at(0, &["template", "apply", "-f", file.to_str().unwrap()]);
    let notes = String::from_utf8(apply.envs(SOCKS).output().unwrap().stderr).unwrap();
    assert!(notes.contains(REFUSAL), "{notes}");
}
