//! Extracts path and query parameters.
//!
//! Unknown parameters are rejected: a misspelled filter that is ignored would return all records.

use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;
use regent_types::Revision;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::{IntoParams, ToSchema};

use super::error::{ApiError, Result};

/// Query of a request.
pub struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        parse(parts.uri.query().unwrap_or_default()).map(Self)
    }
}

pub fn parse<T: DeserializeOwned>(query: &str) -> Result<T> {
    let pairs = serde_urlencoded::Deserializer::new(form_urlencoded::parse(query.as_bytes()));
    serde_path_to_error::deserialize(pairs).map_err(|error| {
        let path = error.path().to_string();
        let message = error.inner().to_string();
        // Errors about unknown and repeated parameters have no path. Their message names the parameter.
        ApiError::field(if path == "." { "query".to_owned() } else { path }, message)
    })
}

/// Like [`parse`], but returns the values of one parameter that can be repeated beside the others.
pub fn parse_with_repeated<T: DeserializeOwned>(query: &str, repeated: &str) -> Result<(T, Vec<String>)> {
    let pairs = form_urlencoded::parse(query.as_bytes());
    let (values, others): (Vec<_>, Vec<_>) = pairs.partition(|(name, _)| name == repeated);
    let others = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(others)
        .finish();
    Ok((
        parse(&others)?,
        values.into_iter().map(|(_, value)| value.into_owned()).collect(),
    ))
}

/// Consistency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Sees every write acknowledged before the request.
    #[default]
    Linearizable,
    /// Reads the state that this node has applied. Works without a quorum.
    Stale,
}

/// Query parameters of every read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Read {
    /// `linearizable` (default) sees every write acknowledged before the request. `stale` reads the state of this node,
    /// even without a quorum.
    #[serde(default)]
    #[param(inline)]
    pub consistency: Consistency,
    /// Minimum revision to read, such as the `X-Regent-Index` of an earlier response.
    pub min_index: Option<Revision>,
}

/// Rejects a request with any query parameter.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoQuery {}

impl<S: Sync> FromRequestParts<S> for NoQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        parse(parts.uri.query().unwrap_or_default())
    }
}

/// Replaces axum's extractor, which returns plain text errors instead of problem documents.
pub struct Name<T>(pub T);

impl<T, S> FromRequestParts<S> for Name<T>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
    S: Send + Sync,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let params = RawPathParams::from_request_parts(parts, state)
            .await
            .map_err(|error| ApiError::field("path", error.body_text()))?;
        let (name, text) = params
            .iter()
            .next()
            .expect("routes with a `Name` have one parameter");
        text.parse()
            .map(Self)
            .map_err(|error: T::Err| ApiError::field(name, error.to_string()))
    }
}

/// Extracts the parameters of a path with several, in order.
pub struct PathParams<const N: usize>(pub [String; N]);

impl<const N: usize, S: Send + Sync> FromRequestParts<S> for PathParams<N> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let params = RawPathParams::from_request_parts(parts, state)
            .await
            .map_err(|error| ApiError::field("path", error.body_text()))?;
        let mut values = params.iter().map(|(_, value)| value.to_owned());
        Ok(Self(std::array::from_fn(|_| values.next().unwrap_or_default())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field_of<T: std::fmt::Debug>(result: Result<T>) -> String {
        format!("{:?}", result.unwrap_err())
    }

    #[test]
    fn known_parameters_are_parsed() {
        let read: Read = parse("consistency=stale&min_index=7").unwrap();
        assert_eq!(
            read,
            Read {
                consistency: Consistency::Stale,
                min_index: Some(Revision(7))
            }
        );
        assert_eq!(parse::<Read>("").unwrap(), Read::default());
    }

    #[test]
    fn unknown_parameters_are_rejected_by_name() {
        assert!(field_of(parse::<Read>("consistancy=stale")).contains("consistancy"));
        assert!(field_of(parse::<Read>("consistency=fresh")).contains("fresh"));
        assert!(field_of(parse::<Read>("min_index=-1")).contains("min_index"));
        assert!(field_of(parse::<Read>("min_index=1&min_index=2")).contains("duplicate"));
    }
}
