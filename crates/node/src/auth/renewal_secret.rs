//! The secret with which a client renews its login (docs/decisions/0057).
//!
//! It is the provider's refresh token, or an empty text for a local user, encrypted with a key of this login. The cluster stores
//! only the key and the client only the secret, so neither a backup nor a laptop holds a credential for the provider.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use regent_state::record::RenewalKey;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// Returns the renewal secret for a refresh token.
pub fn seal(key: RenewalKey, refresh_token: &str) -> String {
    let nonce: [u8; NONCE_LEN] = rand::random();
    let mut bytes = refresh_token.as_bytes().to_vec();
    cipher(key)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
        .expect("responses of providers are far smaller than the limit of the cipher");
    bytes.extend(nonce);
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns the refresh token, or `None` if the secret was not sealed with this key.
pub fn open(key: RenewalKey, secret: &str) -> Option<String> {
    let mut bytes = URL_SAFE_NO_PAD.decode(secret).ok()?;
    let (sealed, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let opened = cipher(key).open_in_place(nonce, Aad::empty(), sealed).ok()?;
    String::from_utf8(opened.to_vec()).ok()
}

fn cipher(key: RenewalKey) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key.0).expect("the key has 32 bytes"))
}
