//! The program serves the web console that it embeds. The suite `console` uses it in a browser.

use regent_harness::Dev;

/// Without npm, the page has no links and says how to get the console.
#[tokio::test]
async fn page_loads_only_embedded_files() {
    let dev = Dev::single();
    let api = dev.api(0);
    let page = api.get("/console/").await.is(200).text;
    assert!(page.starts_with("<!doctype html>"), "{page}");
    for link in page.split(['"', '\'']).filter_map(|part| part.strip_prefix("./")) {
        let link = &format!("/console/{link}");
        // Unknown paths are routes of the page.
        assert_ne!(api.get(link).await.is(200).text, page, "{link} is missing");
    }
}
