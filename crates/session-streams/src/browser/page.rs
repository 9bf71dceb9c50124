//! Pages that a browser shows while a session starts or sleeps, or if it cannot be opened.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use regent_node::api::error::ApiError;
use regent_state::record::Session;
use regent_types::SessionName;

use super::viewer::STATUS_PATH;

const STYLE: &str = "body{font:16px/1.5 system-ui,sans-serif;margin:20vh auto;max-width:36em;padding:0 1em;color:#222;\
    background:#fff}h1{font-size:1.3em}@media(prefers-color-scheme:dark){body{color:#ddd;background:#181818}}";

/// Seconds after which a page loads itself again while the session starts.
const START_RELOAD: u64 = 1;
/// Seconds after which a page loads itself again after a temporary error.
const ERROR_RELOAD: u64 = 5;

/// Returns a page that shows the state of the session and loads itself again until the session runs.
pub(super) fn starting(session: &Session, reason: &str) -> Response {
    let text = format!("The session is {}.", session.state.as_str());
    page(
        StatusCode::SERVICE_UNAVAILABLE,
        &session.name,
        &text,
        &escape(reason),
        Some(START_RELOAD),
    )
}

/// Returns a page that wakes the session only on a click.
pub(super) fn asleep(session: &Session) -> Response {
    let button = format!(
        "<button autofocus onclick=\"fetch('{STATUS_PATH}', {{method: 'POST'}}).then(async (answer) => \
         answer.ok ? location.reload() : alert((await answer.json()).detail))\">Wake it</button>"
    );
    page(
        StatusCode::SERVICE_UNAVAILABLE,
        &session.name,
        "The session sleeps.",
        &button,
        None,
    )
}

/// Returns a page with the reason why a session cannot be opened. Loads itself again after a temporary error.
pub(super) fn error(session: &SessionName, error: &ApiError, console: &str) -> Response {
    let problem = error.problem();
    let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let is_temporary = matches!(problem.status, 429 | 502 | 503);
    let reload = is_temporary.then_some(ERROR_RELOAD);
    let mut detail = escape(&problem.detail);
    if let Some(next) = problem.next_action() {
        let link = next
            .label
            .map(|label| format!("<a href=\"{}\" target=\"_blank\">{label}</a>", escape(console)));
        detail = format!(
            "{detail}. {} {}",
            escape(&next.explanation),
            link.unwrap_or_default()
        );
    }
    page(status, session, &problem.title, &detail, reload)
}

fn page(
    status: StatusCode,
    session: &SessionName,
    title: &str,
    detail_html: &str,
    reload: Option<u64>,
) -> Response {
    let refresh = reload.map(|seconds| format!("<meta http-equiv=\"refresh\" content=\"{seconds}\">"));
    let refresh = refresh.unwrap_or_default();
    let title = escape(title);
    let body = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">{refresh}\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{session}</title><style>{STYLE}</style></head>\
         <body><h1>{session}</h1><p role=\"status\">{title}</p><p>{detail_html}</p></body></html>"
    );
    let mut response = (status, Html(body)).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Some(seconds) = reload {
        headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// Escapes text for HTML. Reasons contain messages of engines and programs.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            c => escaped.push(c),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_cannot_add_markup() {
        assert_eq!(escape("<script>\"a\" & b"), "&lt;script&gt;&quot;a&quot; &amp; b");
    }
}
