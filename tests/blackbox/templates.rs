//! `template apply` with a catalogue in the style of StreamSpace, and the same manifests through the API.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regent_harness::{Dev, new_session};
use regent_types::template::MAX_ICON_BYTES;
use serde_json::{Value, json};

const SVG: &str = "<svg xmlns='http://www.w3.org/2000/svg'/>";

fn entry(name: &str, icon: &str) -> Value {
    json!({
        "apiVersion": "stream.space/v1alpha1", "kind": "Template",
        "metadata": { "name": name, "namespace": "workspaces" },
        "spec": {
            "baseImage": "example/app:1", "command": ["sh", "-c", format!("sleep 600\n{}", "# long\n".repeat(50))],
            "icon": icon, "tags": ["an app"], "env": [{ "name": "PUID", "value": "1000" }],
            "defaultResources": { "requests": { "cpu": "10m" }, "limits": { "memory": "16Mi" } },
            "kasmvnc": { "enabled": true, "port": 3000 }, "capabilities": ["Network"],
        },
    })
}

/// Serves `/icon` and answers 404 for other paths. Returns the URL of the server.
fn icon_server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take(2) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let status = if head.starts_with("GET /icon ") { 200 } else { 404 };
            let _ = write!(stream, "HTTP/1.0 {status} \r\n\r\n{SVG}");
        }
    });
    url
}

#[tokio::test]
async fn catalogue_applies_despite_its_invalid_files() {
    let dev = Dev::single();
    let (folder, server) = (dev.path().join("catalogue"), icon_server());
    fs::create_dir_all(folder.join("web")).unwrap();
    let icons = [
        ("fetched.io", format!("{server}/icon")),
        ("not_found", format!("{server}/other")),
        ("beside", "icon.svg".to_owned()),
        ("outside", "../../private.svg".to_owned()),
    ];
    let documents = icons.each_ref().map(|(name, icon)| entry(name, icon).to_string());
    for (file, text) in [
        ("../private.svg", SVG),
        ("web/icon.svg", SVG),
        ("web/all.yml", &documents.join("\n---\n")),
        ("index.yaml", "kind: Catalog"),
        ("popular.json", r#"{"metadata": {}, "images": [{"name": "a"}]}"#),
        ("names.json", r#"["a", {"name": "b"}]"#),
        (".hidden.yaml", "["),
        ("broken.yaml", "["),
        (
            "open.yaml",
            "{metadata: {name: open}, spec: {command: [x], alowedUsers: [a]}}",
        ),
    ] {
        fs::write(folder.join(file), text).unwrap();
    }
    let (code, table, notes) = dev.cli(&["template", "apply", "-f", folder.to_str().unwrap()]);
    assert_eq!((code, table.lines().count()), (1, 5), "{table}{notes}");
    assert!(table.lines().all(|line| line.len() < 120), "{table}");
    for expected in [
        "broken.yaml: ",
        "open.yaml:1: template open: ",
        "did you mean `allowedUsers`?",
        "index.yaml, ",
        "popular.json: skipped",
        "not_found: spec.icon was left out: cannot download it from 127.0.0.1: status 404",
        "outside: spec.icon was left out",
        "beside and 1 more: spec.kasmvnc has no effect",
        "2 of 6 manifests failed",
    ] {
        assert!(notes.contains(expected), "{expected}: {notes}");
    }
    let icon = format!("data:image/svg+xml;base64,{}", STANDARD.encode(SVG));
    for ((name, _), expected) in icons.iter().zip([&icon, "", &icon, ""]) {
        let template = dev.client().template(&name.parse().unwrap()).await.unwrap();
        assert_eq!(template.manifest.spec.icon, expected, "{name}");
    }

    // The API decides the same, and a dry run stores nothing.
    let api = dev.api(0);
    let checked = api
        .post("templates?dryRun=true", entry("dry", &icon))
        .await
        .ok(201);
    let warnings = checked["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 4, "{warnings:?}");
    assert!(
        warnings
            .iter()
            .all(|warning| notes.contains(warning.as_str().unwrap()))
    );
    api.get("templates/dry").await.ok(404);
    api.post("templates?dryRun=true", entry("beside", ""))
        .await
        .ok(409);

    // Sessions and commands do not copy the icon.
    let session = dev
        .client()
        .create_session(&new_session("fetched.io"))
        .await
        .unwrap();
    assert!(
        session.name.as_str().starts_with("admin-fetched-io-"),
        "{}",
        session.name
    );
    let commands = api.get("commands").await.ok(200).to_string();
    assert!(
        commands.contains(session.name.as_str()) && !commands.contains("data:"),
        "{commands}"
    );

    // Large icons shorten the pages, which still list every template.
    let large = format!(
        "data:image/png;base64,{}",
        STANDARD.encode([&b"\x89PNG"[..], &vec![0; MAX_ICON_BYTES - 4]].concat())
    );
    for n in 0..25 {
        api.post("templates", entry(&format!("large-{n}"), &large))
            .await
            .ok(201);
    }
    assert!(api.get("templates").await.ok(200)["nextCursor"].is_string());
    assert_eq!(dev.client().all_templates().await.unwrap().len(), 3 + 4 + 25);
}
