//! Checks the signature and the standard claims of a JWT, with jsonwebtoken over ring.
//!
//! Only asymmetric algorithms have a verifier, so a public key can never serve as an HMAC secret.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation};
use ring::signature as algorithms;
use serde::Deserialize as _;
use serde_json::Value;

/// Maximum number of keys of a provider. A JWT without a key id is tried with each.
const MAX_KEYS: usize = 64;
/// Seconds by which the clock of a provider may be ahead of the node's.
const CLOCK_SKEW_SECONDS: u64 = 60;

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

/// Public signing keys of a provider.
pub struct Keys(Vec<(Jwk, DecodingKey)>);

impl Keys {
    /// Parses a JWKS. Skips keys that are symmetric, of an unknown type or meant for encryption.
    pub fn parse(jwks: &Value) -> Result<Self, String> {
        let usable = |jwk: &Value| {
            let jwk = Jwk::deserialize(jwk).ok()?;
            let key = DecodingKey::from_jwk(&jwk).ok()?;
            let signs = matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature));
            (signs && key.family() != AlgorithmFamily::Hmac).then_some((jwk, key))
        };
        let listed = jwks["keys"].as_array().into_iter().flatten();
        let keys: Vec<_> = listed.filter_map(usable).take(MAX_KEYS).collect();
        if keys.is_empty() {
            return Err("the JWKS contains no public signing key".to_owned());
        }
        Ok(Self(keys))
    }

    /// Returns the claims if one of the keys has signed the JWT for this issuer and one of the audiences.
    pub fn verify(&self, jwt: &str, issuer: &str, audiences: &[String]) -> Result<Value, Error> {
        // Fails only if it is installed already.
        let _ = RING.install_default();
        let header = jsonwebtoken::decode_header(jwt)?;
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.set_issuer(&[issuer]);
        validation.set_audience(audiences);
        validation.validate_nbf = true;
        // The leeway applies to `nbf` only: the second setting cancels it for `exp`.
        validation.leeway = CLOCK_SKEW_SECONDS;
        validation.reject_tokens_expiring_in_less_than = CLOCK_SKEW_SECONDS;
        let fitting = self.0.iter().filter(|(jwk, key)| {
            let id = &jwk.common.key_id;
            let algorithm = jwk.common.key_algorithm;
            key.family() == header.alg.family()
                && algorithm.is_none_or(|algorithm| algorithm == header.alg.into())
                && (header.kid.is_none() || id.is_none() || *id == header.kid)
        });
        fitting
            .map(|(_, key)| jsonwebtoken::decode(jwt, key, &validation).map(|decoded| decoded.claims))
            .find(|result| !is_unknown_key(result))
            .unwrap_or_else(|| Err(ErrorKind::InvalidSignature.into()))
    }
}

/// Returns true if other keys might verify the JWT.
pub(super) fn is_unknown_key(result: &Result<Value, Error>) -> bool {
    matches!(result, Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature))
}

/// Returns false for the other JWTs that a provider signs for the same audience, such as the notice of a logout.
pub(super) fn is_for_login(jwt: &str, claims: &Value) -> bool {
    let Ok(header) = jsonwebtoken::decode_header(jwt) else {
        return false;
    };
    let kind = header.typ.unwrap_or_default().to_lowercase();
    let purpose = kind.trim_start_matches("application/").strip_suffix("+jwt");
    matches!(purpose, None | Some("at" | "id_token"))
        && header.crit.is_none()
        // The library also accepts a list as the claims, or as the issuer.
        && claims["iss"].is_string()
        && claims.get("events").is_none()
        // Keycloak names the purpose among the claims.
        && !matches!(claims["typ"].as_str(), Some("Logout" | "Offline" | "Refresh"))
}

/// Returns the claims without any check, or `null`.
pub fn unverified(jwt: &str) -> Value {
    jsonwebtoken::dangerous::insecure_decode_claims(jwt).unwrap_or_default()
}

struct Verifier(Algorithm, DecodingKey);

#[allow(
    clippy::unnecessary_wraps,
    clippy::trivially_copy_pass_by_ref,
    reason = "jsonwebtoken sets the signature"
)]
fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    Ok(Box::new(Verifier(*algorithm, key.clone())))
}

impl JwtVerifier for Verifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl signature::Verifier<Vec<u8>> for Verifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let rsa = |algorithm| match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                // Some providers add a leading zero, which ring refuses.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                let e = e.as_slice();
                let key = algorithms::RsaPublicKeyComponents { n, e };
                key.verify(algorithm, message, signature).is_ok()
            }
            DecodingKeyKind::SecretOrDer(_) => false,
        };
        let curve = |algorithm: &'static dyn algorithms::VerificationAlgorithm| {
            let key =
                algorithms::UnparsedPublicKey::new(algorithm, self.1.try_get_as_bytes().unwrap_or_default());
            key.verify(message, signature).is_ok()
        };
        let is_valid = match self.0 {
            Algorithm::RS256 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&algorithms::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&algorithms::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&algorithms::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => curve(&algorithms::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&algorithms::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&algorithms::ED25519),
            _ => false,
        };
        is_valid.then_some(()).ok_or_else(signature::Error::new)
    }
}
