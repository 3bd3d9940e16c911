//! Authenticated encryption of an archive's objects with XChaCha20-Poly1305.
//!
//! ```text
//! object = magic | random nonce | ciphertext and tag
//! ```
//!
//! The object's name is authenticated too, so objects cannot be swapped.

use std::io;
use std::path::Path;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};

use super::{BackupError, file_error};

pub(super) const MAGIC: &[u8] = b"gyre encrypted 1\n";
const NONCE_BYTES: usize = 24;
/// The magic, the nonce and the tag.
pub(super) const OVERHEAD_BYTES: u64 = (MAGIC.len() + NONCE_BYTES + 16) as u64;
/// The key derivation is fast, so the file must hold a random key rather than a password.
const KEY_FILE_BYTES_MIN: usize = 32;

pub(super) struct EncryptionKey(XChaCha20Poly1305);

impl EncryptionKey {
    pub(super) fn read(path: &Path) -> Result<EncryptionKey, BackupError> {
        let bytes = std::fs::read(path).map_err(file_error(path))?;
        if bytes.len() < KEY_FILE_BYTES_MIN {
            return Err(file_error(path)(io::Error::other(
                "the key is too short: create one with `openssl rand -hex 32`",
            )));
        }
        Ok(EncryptionKey(XChaCha20Poly1305::new(
            &blake3::derive_key("gyre backup encryption 1", bytes.trim_ascii_end()).into(),
        )))
    }

    pub(super) fn encrypt(&self, name: &str, plaintext: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let ciphertext = self.0.encrypt(&nonce.into(), Payload { msg: plaintext, aad: name.as_bytes() });
        [MAGIC, &nonce, &ciphertext.expect("an object is far smaller than 256 GiB")].concat()
    }

    /// Returns `None` if the key is wrong or the object is corrupt.
    pub(super) fn decrypt(&self, name: &str, object: &[u8]) -> Option<Vec<u8>> {
        let (&nonce, ciphertext) = object.strip_prefix(MAGIC)?.split_first_chunk::<NONCE_BYTES>()?;
        self.0.decrypt(&nonce.into(), Payload { msg: ciphertext, aad: name.as_bytes() }).ok()
    }
}
