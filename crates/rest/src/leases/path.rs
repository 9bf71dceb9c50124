//! Restores lease names in request paths that a proxy has decoded.
//!
//! A `/` in a lease name or prefix is encoded as `%2F`. Some proxies decode it before they forward a request,
//! for example nginx if its `proxy_pass` has a path. Paths such as `/leases/jobs/nightly/acquire` are therefore
//! accepted, too. One case is ambiguous: a decoded GET with a path that ends in `/watch` always watches a lease
//! and never reads one with such a name.

use axum::http::uri::{PathAndQuery, Uri};
use axum::http::{Method, Request};

const LEASES: &str = "/api/v1/leases/";
const PREFIXES: &str = "/api/v1/lease-prefixes/";

/// Encodes each `/` in a lease name or prefix, so that the path matches its route.
pub(crate) fn encode<B>(request: &mut Request<B>) {
    let Some(path) = encoded(request.method(), request.uri().path()) else {
        return;
    };
    let query = request.uri().query().map(|query| format!("?{query}"));
    let Ok(path) = PathAndQuery::try_from(path + &query.unwrap_or_default()) else {
        return;
    };
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = Some(path);
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
}

/// Returns the path with an encoded name, or `None` if the name has no decoded `/`.
fn encoded(method: &Method, path: &str) -> Option<String> {
    if let Some(prefix) = path.strip_prefix(PREFIXES) {
        return prefix
            .contains('/')
            .then(|| format!("{PREFIXES}{}", encode_slashes(prefix)));
    }
    let rest = path.strip_prefix(LEASES)?;
    let (name, action) = match (method, rest.rsplit_once('/')?) {
        (&Method::POST, (name, action)) => (name, Some(action)),
        (&Method::GET | &Method::HEAD, (name, "watch")) => (name, Some("watch")),
        _ => (rest, None),
    };
    if !name.contains('/') {
        return None;
    }
    let name = encode_slashes(name);
    Some(match action {
        Some(action) => format!("{LEASES}{name}/{action}"),
        None => format!("{LEASES}{name}"),
    })
}

fn encode_slashes(name: &str) -> String {
    name.replace('/', "%2F")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(method: &Method, path: &str) -> Option<String> {
        let encoded = encoded(method, &format!("/api/v1{path}"))?;
        Some(encoded.strip_prefix("/api/v1").unwrap().to_owned())
    }

    /// Leases such as `jobs/nightly` were not found behind a proxy that decodes `%2F`.
    #[test]
    fn decoded_lease_names_match_their_routes() {
        let lease = |rest: &str| Some(format!("/leases/a%2Fb%2Fc{rest}"));
        for action in ["/acquire", "/renew", "/release", "/verify"] {
            assert_eq!(
                path(&Method::POST, &format!("/leases/a/b/c{action}")),
                lease(action)
            );
            assert_eq!(path(&Method::POST, &format!("/leases/a%2Fb%2Fc{action}")), None);
        }
        assert_eq!(path(&Method::GET, "/leases/a/b/c"), lease(""));
        assert_eq!(path(&Method::DELETE, "/leases/a/b/c"), lease(""));
        assert_eq!(path(&Method::GET, "/leases/a/b/c/watch"), lease("/watch"));
        for other in ["/leases", "/leases/a", "/leases/a/watch", "/sessions/a/b"] {
            assert_eq!(path(&Method::GET, other), None, "{other}");
        }
    }

    /// Most prefixes end with `/`, so `/lease-prefixes/prod%2F` was not found behind such a proxy.
    #[test]
    fn decoded_lease_prefixes_match_their_route() {
        for method in [Method::PUT, Method::DELETE] {
            let encoded = |text: &str| Some(text.to_owned());
            assert_eq!(
                path(&method, "/lease-prefixes/prod/"),
                encoded("/lease-prefixes/prod%2F")
            );
            assert_eq!(
                path(&method, "/lease-prefixes/prod/eu/"),
                encoded("/lease-prefixes/prod%2Feu%2F")
            );
            assert_eq!(path(&method, "/lease-prefixes/prod%2F"), None);
            assert_eq!(path(&method, "/lease-prefixes/prod"), None);
        }
        assert_eq!(path(&Method::GET, "/lease-prefixes"), None);
    }
}
