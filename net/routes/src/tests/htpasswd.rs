//! Password hashes, made with `openssl` and libxcrypt.

use super::{USER, assert_mentions};
use crate::htpasswd::Users;

const BCRYPT: &str = "$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";

#[test]
fn each_htpasswd_hash_type_accepts_only_its_user_and_password() {
    for (hash, password) in [
        (BCRYPT, "secret"),
        ("$apr1$Zx3.k9/Q$DQPzA3jnPbSzUJ9CD1Vkh1", ""),
        ("$apr1$Zx3.k9/Q$eEgy6tUoX7wHQ4VZ0L5qU.", "a much longer password, of more than 32 bytes ü"),
        ("$1$abc$iCQ2D3nhptRYi27fDYv2s1", "secret"),
        ("{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=", "secret"),
    ] {
        let users = Users::parse(format!("\u{feff}bob:{hash}\r\n\r\n# staff\r\n{USER}:comment").as_bytes()).unwrap();
        assert!(users.verify(b"bob", password.as_bytes()) && users.verify(b"ann", b"secret"), "{hash}");
        assert!(!users.verify(b"bob", b"Secret") && !users.verify(b"eve", password.as_bytes()), "{hash}");
    }
}

#[test]
fn invalid_htpasswd_data_is_refused_without_being_quoted() {
    for (text, reason) in [
        ("# nobody", "no users"),
        ("\nhunter2", "line 2"),
        ("ann:hunter2", "no valid"),
        ("ann:$apr1$salt$hunter2", "no valid"),
        ("a\0n\0n\0", "save it as UTF-8"),
        (&format!("{USER}\n{USER}"), "repeats"),
        (&format!("ann:{}", BCRYPT.replace("$04$", "$15$")), "cost"),
    ] {
        let message = Users::parse(text.as_bytes()).unwrap_err().to_string();
        assert_mentions(&message, reason);
        assert!(!message.contains("hunter2"));
    }
}
