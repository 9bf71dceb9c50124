//! `regent apply`, with the example of docs/operate/apply.md and with files that are wrong or unusual.

use std::fs;

use regent_harness::Dev;
use serde_json::{Value, json};

const PAGE: &str = include_str!("../../docs/operate/apply.md");
const PROVIDER: &str = "name: company\nissuer: https://login.example.org\nclientId: regent\nuserClaim: email\n\
                        rules: [{claims: {groups: staff}, role: user, quota: {cpu: 0.5}}]\n";

/// Returns the first code block of the page in a language.
fn example(language: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0
}

/// Applies a text, and returns the exit code, stdout and stderr.
fn apply(dev: &Dev, text: &str, flags: &[&str]) -> (i32, String, String) {
    let file = dev.path().join("cluster.yaml");
    fs::write(&file, text).unwrap();
    dev.cli(&[&["apply", "-f", file.to_str().unwrap()][..], flags].concat())
}

#[track_caller]
fn applied(dev: &Dev, text: &str) -> String {
    let (code, out, notes) = apply(dev, text, &[]);
    assert_eq!(code, 0, "{out}{notes}");
    out
}

#[track_caller]
fn refused(dev: &Dev, text: &str) -> String {
    let (code, out, notes) = apply(dev, text, &[]);
    assert_eq!((code, out.as_str()), (1, ""), "{notes}");
    assert!(notes.contains("nothing was stored"), "{notes}");
    notes
}

fn manifest(kind: &str, name: &str, spec: &str) -> String {
    format!("---\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n")
}

async fn get(dev: &Dev, path: &str) -> Value {
    dev.api(0).get(path).await.ok(200)
}

async fn user(dev: &Dev, name: &str) -> Value {
    let list = get(dev, "users").await;
    let mut users = list["users"].as_array().unwrap().iter();
    users
        .find(|user| user["username"] == name)
        .cloned()
        .unwrap_or_default()
}

/// Returns the revision of the cluster, which each write raises.
async fn revision(dev: &Dev) -> u64 {
    let response = dev.api(0).get("users").await;
    response.header("x-regent-index").parse().unwrap()
}

/// Checks that a text causes no write. The cluster also makes occasional writes of its own, so one quiet run is enough.
async fn assert_no_write(dev: &Dev, text: &str, flags: &[&str]) -> String {
    regent_harness::eventually("a run without a write", || async {
        let before = revision(dev).await;
        let (code, out, notes) = apply(dev, text, flags);
        assert_eq!(code, 0, "{out}{notes}");
        (revision(dev).await == before).then_some(out)
    })
    .await
}

#[tokio::test]
async fn documented_example_applies_once() {
    let dev = Dev::single();
    let text = example("yaml");
    let planned = assert_no_write(&dev, text, &["--dry-run"]).await;
    assert!(planned.ends_with("5 new, 1 changed, 0 unchanged\n"), "{planned}");
    assert_eq!(applied(&dev, text), planned);

    let ci = user(&dev, "ci").await;
    assert_eq!(ci["groups"], json!(["deployers"]));
    assert_eq!(ci["quota"], json!({ "sessions": 10, "memory": "8Gi" }));
    assert_eq!(get(&dev, "agents/web-1").await["senders"]["users"], json!(["ci"]));
    let prefixes = get(&dev, "lease-prefixes").await;
    assert_eq!(prefixes["prefixes"][0]["agents"], json!(["web-1"]));
    assert_eq!(prefixes["prefixes"][0]["readers"], json!(["ci"]));
    assert_eq!(
        get(&dev, "identity-providers/jobs").await["userClaim"],
        "project_path"
    );
    let template = get(&dev, "templates/sleeper").await;
    assert_eq!(template["manifest"]["spec"]["allowedUsers"], json!(["ci"]));

    assert_eq!(applied(&dev, text), "0 new, 0 changed, 6 unchanged\n");
    assert_no_write(&dev, text, &[]).await;

    assert_eq!(
        applied(&dev, &text.replace("role: web", "role: db")),
        example("text")
    );
    assert_eq!(get(&dev, "agents/web-1").await["labels"], json!({ "role": "db" }));
}

#[tokio::test]
#[ignore = "variation"]
async fn one_error_stops_all_writes() {
    let dev = Dev::single();
    let valid = manifest("User", "anna", "");
    for (text, expected) in [
        (
            manifest("Usr", "a", ""),
            "cluster.yaml:6: kind: unknown variant `Usr`",
        ),
        (manifest("Agent", "a", "lables: {}"), "unknown field `lables`"),
        (valid.clone(), "cluster.yaml:6: user anna is also in "),
        (
            manifest("LeasePrefix", "p/", "users: [anna, bob]"),
            "spec.users: bob does not exist",
        ),
        (
            manifest("Template", "t", "command: [x], alowedUsers: [a]"),
            "did you mean `allowedUsers`?",
        ),
        (
            manifest("Agent", "dev", "platform: ''"),
            "spec.platform cannot become empty",
        ),
        (format!("---\n{PROVIDER}scope: [a]\n"), "unknown field `scope`"),
        (
            format!("---\n{PROVIDER}clientSecret: hush\nscopes: [a}}\n"),
            "line 12",
        ),
    ] {
        let notes = refused(&dev, &format!("{valid}{text}"));
        assert!(
            notes.contains(expected) && !notes.contains("hush"),
            "{expected}: {notes}"
        );
        assert_eq!(user(&dev, "anna").await, Value::Null);
    }
}

#[tokio::test]
#[ignore = "variation"]
async fn folder_applies_as_people_save_it() {
    let dev = Dev::single();
    let folder = dev.path().join("cluster");
    fs::create_dir_all(folder.join("more")).unwrap();
    let agent = manifest(
        "Agent",
        "007",
        "labels: {version: 1.10, spot: no}, allowedUsers: [bob, anna, bob]",
    );
    let users = json!([
        { "kind": "User", "metadata": { "name": "bob" } },
        { "kind": "User", "metadata": { "name": "anna" }, "spec": { "quota": { "memory": "1024Mi" } } },
    ]);
    for (file, text) in [
        (
            "a.yaml",
            manifest("LeasePrefix", "p/", "users: [bob, anna], agents: [007]"),
        ),
        (
            "b.YML",
            format!("\u{feff}# From Windows\n{agent}---\n").replace('\n', "\r\n"),
        ),
        ("more/users.json", users.to_string()),
        ("more/provider.yaml", PROVIDER.to_owned()),
        ("README.md", "[".to_owned()),
    ] {
        fs::write(folder.join(file), text).unwrap();
    }
    let args = ["apply", "-f", folder.to_str().unwrap()];
    for action in ["create", "keep"] {
        let outcomes = dev.json(&args);
        let actions: Vec<_> = outcomes
            .as_array()
            .unwrap()
            .iter()
            .map(|one| &one["action"])
            .collect();
        assert_eq!(json!(actions), json!(vec![action; 5]), "{outcomes}");
    }
    assert_eq!(
        get(&dev, "agents/007").await["labels"],
        json!({ "version": "1.10", "spot": "no" })
    );

    fs::write(folder.join("utf-16.yaml"), b"\xff\xfek\0").unwrap();
    let error = dev.cli_error(&args);
    assert!(
        error.contains("utf-16.yaml: ") && error.contains("UTF-8"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "variation"]
async fn omitted_fields_keep_their_values() {
    let dev = Dev::single();
    let all = |user, agent, prefix| {
        [
            manifest("User", "anna", user),
            manifest("Agent", "a", agent),
            manifest("LeasePrefix", "p/", prefix),
        ]
        .concat()
    };
    let first = all(
        "role: operator, groups: [staff], quota: {cpu: 2, gpu: 1}",
        "region: eu, labels: {a: b, c: d}, senders: {groups: [staff]}",
        "users: [anna]",
    );
    applied(&dev, &first);
    applied(
        &dev,
        &all("quota: {gpu: none}", "allowedUsers: []", "agents: [a]"),
    );
    let anna = user(&dev, "anna").await;
    assert_eq!(
        json!([anna["role"], anna["groups"], anna["quota"]]),
        json!(["operator", ["staff"], { "cpu": "2" }])
    );
    let agent = get(&dev, "agents/a").await;
    assert_eq!(
        json!([agent["region"], agent["senders"]["groups"], agent["reserved"]]),
        json!(["eu", ["staff"], true])
    );
    let prefixes = get(&dev, "lease-prefixes").await;
    let prefix = &prefixes["prefixes"][0];
    assert_eq!(
        json!([prefix["users"], prefix["agents"]]),
        json!([["anna"], ["a"]])
    );

    applied(&dev, &manifest("Agent", "a", "labels: {a: b}"));
    assert_eq!(get(&dev, "agents/a").await["labels"], json!({ "a": "b" }));
    let notes = refused(&dev, &manifest("Agent", "a", "labels: {}"));
    assert!(notes.contains("spec.labels cannot become empty"), "{notes}");
}

/// The list of users shows an inherited limit like one of the user's own.
#[tokio::test]
#[ignore = "variation"]
async fn own_limit_survives_a_new_default() {
    let dev = Dev::single();
    let both = |default: u32, own| {
        let user = manifest("User", "anna", own);
        format!("kind: DefaultQuota\nspec: {{sessions: {default}}}\n{user}")
    };
    applied(&dev, &both(3, ""));
    for (text, sessions) in [
        (both(5, "quota: {sessions: 3}"), 3),
        (both(5, "quota: {sessions: none}"), 5),
    ] {
        applied(&dev, &text);
        assert_eq!(user(&dev, "anna").await["quota"]["sessions"], sessions);
        assert_eq!(applied(&dev, &text), "0 new, 0 changed, 2 unchanged\n");
    }
}

#[tokio::test]
#[ignore = "variation"]
async fn secrets_are_neither_shown_nor_lost() {
    let dev = Dev::single();
    let with_secret = format!("{PROVIDER}clientSecret: hush\n");
    let template = manifest("Template", "t", "command: [x], env: [{name: KEY, value: hush}]");
    let both = format!("{with_secret}{template}");
    for flags in [&["--dry-run", "-o", "json"][..], &[]] {
        let (code, out, notes) = apply(&dev, &both, flags);
        assert_eq!((code, out.matches("(hidden)").count()), (0, 2), "{out}{notes}");
        assert!(!out.contains("hush") && !notes.contains("hush"), "{out}{notes}");
    }
    let path = "identity-providers/company";
    let stored = get(&dev, path).await;
    let (_, _, notes) = apply(&dev, &with_secret, &[]);
    assert!(notes.contains("clientSecret cannot be compared"), "{notes}");
    applied(&dev, PROVIDER);
    let notes = refused(&dev, &PROVIDER.replace("email", "sub"));
    assert!(notes.contains("clientSecret is missing"), "{notes}");
    assert_eq!(get(&dev, path).await, stored);

    let file = dev.write_secret("provider.yaml", &with_secret.replace("hush", "other"));
    dev.cli_output(&["provider", "apply", "-f", file.to_str().unwrap()]);
    assert_ne!(get(&dev, path).await["revision"], stored["revision"]);
    applied(&dev, &format!("{PROVIDER}hasClientSecret: false\n"));
    assert_eq!(get(&dev, path).await["hasClientSecret"], false);
}

/// A stored list means the deleted user, although it looks the same.
#[tokio::test]
#[ignore = "variation"]
async fn lists_admit_a_user_who_is_created_again() {
    let dev = Dev::single();
    applied(&dev, example("yaml"));
    for was_interrupted in [false, true] {
        dev.api(0).delete("users/ci").await.ok(204);
        if was_interrupted {
            dev.api(0)
                .post("users", json!({ "username": "ci" }))
                .await
                .ok(201);
        }
        let out = applied(&dev, example("yaml"));
        assert!(out.contains("update agent web-1"), "{out}");
        let token = dev.api(0).post("tokens", json!({ "user": "ci" })).await.ok(201);
        let ci = dev.api(0).with_token(token["token"].as_str().unwrap());
        ci.get("templates/sleeper").await.ok(200);
        ci.get("agents/web-1").await.ok(200);
    }
}

#[test]
#[ignore = "variation"]
fn admin_gives_up_her_role_last() {
    let dev = Dev::single();
    let text = [
        manifest("User", "admin", "role: user"),
        manifest("User", "zoe", "role: admin"),
        manifest("Agent", "a", ""),
    ];
    let (code, out, notes) = apply(&dev, &text.concat(), &["-o", "name"]);
    assert_eq!(
        (code, out.as_str()),
        (0, "user zoe\nagent a\nuser admin\n"),
        "{notes}"
    );
    assert_eq!(dev.json(&["user", "list"])[0]["role"], "user");
}
