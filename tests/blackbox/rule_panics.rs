//! Tests a rule that panics. A test build has one for the name [`PANICKING_NAME`].

use regent_harness::{Dev, eventually, new_session, problems, session_state};
use regent_state::faults::PANICKING_NAME;
use regent_types::Code;
use regent_types::duration::HumanDuration;
use regent_types::session::SessionState;
use serde_json::json;

#[tokio::test]
async fn panic_fails_one_request_and_one_timer() {
    let dev = Dev::start();
    let client = dev.client();
    let term = client.cluster().await.unwrap().term;

    // The rule has already written the template when it panics.
    let manifest = json!({ "metadata": { "name": PANICKING_NAME }, "spec": { "command": ["true"] } });
    let manifest = serde_json::from_value(manifest).unwrap();
    for node in 0..3 {
        let failed = dev.client_of(node).apply_template(&manifest).await.unwrap_err();
        assert_eq!(failed.code(), Some(Code::Internal), "{failed}");
    }
    let missing = client
        .template(&PANICKING_NAME.parse().unwrap())
        .await
        .unwrap_err();
    assert_eq!(missing.code(), Some(Code::TemplateNotFound));

    // The timer of the first session panics each time, and is always due before that of the second.
    let mut names = Vec::new();
    for name in [PANICKING_NAME, "other"] {
        let mut request = new_session("sleep").name(name.parse().unwrap());
        request.max_session_duration = Some(HumanDuration(1_000));
        names.push(client.create_session(&request).await.unwrap().name);
    }
    session_state(&client, &names[1], SessionState::Terminated).await;
    assert!(!client.session(&names[0]).await.unwrap().state.is_final());

    for node in 0..3 {
        let client = dev.client_of(node);
        client.readyz().await.unwrap();
        let cluster = eventually("the problem in the status", || async {
            let cluster = client.cluster().await.ok()?;
            let is_named = problems(&cluster)
                .iter()
                .any(|problem| problem.code == "node_panicked");
            is_named.then_some(cluster)
        })
        .await;
        assert_eq!(cluster.term, term);
    }
}
