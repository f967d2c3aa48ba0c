//! Parses password and credentials files. Errors never quote their content.

use std::collections::BTreeMap;

use rusty_s3::{Credentials, UrlStyle};
use skep_common::input;

use crate::error::{Error, Result};

/// Reads a password file as restic does: a byte order mark selects the encoding, and surrounding white space is removed.
pub(super) fn parse_password(file: &[u8]) -> Result<Vec<u8>> {
    let decoded_bytes = match input::mark_length(file) {
        // Half a code unit at the end, such as an appended newline, is no part of the password.
        2 => input::decode_lossy(&file[..file.len() - file.len() % 2]).0.into_owned().into_bytes(),
        length => file[length..].to_vec(),
    };
    // The password may be binary, so the lossy text is used only to measure the surrounding white space.
    let text = String::from_utf8_lossy(&decoded_bytes);
    if text.trim().is_empty() {
        return Err(Error::new("the backup password is empty: create one with `openssl rand -hex 32`"));
    }
    let (leading_space, trailing_space) = (text.len() - text.trim_start().len(), text.len() - text.trim_end().len());
    Ok(decoded_bytes[leading_space..decoded_bytes.len() - trailing_space].to_vec())
}

/// The content of a credentials file.
#[derive(Default)]
pub(super) struct Account {
    pub(super) credentials: Option<Credentials>,
    pub(super) region: Option<String>,
    pub(super) style: Option<UrlStyle>,
}

/// Reads an environment file, or the default or only profile of an AWS credentials file.
pub(super) fn parse_credentials(file: &[u8]) -> Result<Account> {
    if file.is_empty() {
        return Ok(Account::default());
    }
    let text = input::decode(file).map_err(|error| invalid(&error.to_string()))?;
    let mut profiles: BTreeMap<&str, BTreeMap<String, &str>> = BTreeMap::new();
    let mut profile = "default";
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            profile = name.trim();
        } else if !line.is_empty() && !line.starts_with(['#', ';']) {
            let (name, credential_value) =
                parse_assignment(line).ok_or_else(|| invalid(&format!("line {} is not NAME=VALUE", index + 1)))?;
            profiles.entry(profile).or_default().insert(name.to_ascii_uppercase(), credential_value);
        }
    }
    let profile_values = match profiles.remove("default") {
        Some(profile_values) => profile_values,
        None if profiles.len() > 1 => return Err(invalid("there are several profiles; name one of them [default]")),
        None => profiles.into_values().next().unwrap_or_default(),
    };
    let get_value =
        |name: &str| profile_values.get(name).copied().filter(|credential_value| !credential_value.is_empty());
    let require_value =
        |name| get_value(name).ok_or_else(|| invalid(&format!("{name} is missing; add a line {name}=VALUE")));
    let (key, secret) = (require_value("AWS_ACCESS_KEY_ID")?, require_value("AWS_SECRET_ACCESS_KEY")?);
    let credentials = match get_value("AWS_SESSION_TOKEN") {
        Some(token) => Credentials::new_with_token(key, secret, token),
        None => Credentials::new(key, secret),
    };
    let region = ["AWS_DEFAULT_REGION", "AWS_REGION", "REGION"].into_iter().find_map(get_value).map(str::to_owned);
    let url_style = match ["AWS_S3_ADDRESSING_STYLE", "ADDRESSING_STYLE"].into_iter().find_map(get_value) {
        None | Some("auto") => None,
        Some("path") => Some(UrlStyle::Path),
        Some("virtual") => Some(UrlStyle::VirtualHost),
        Some(_) => return Err(invalid("AWS_S3_ADDRESSING_STYLE must be virtual, path or auto")),
    };
    Ok(Account { credentials: Some(credentials), region, style: url_style })
}

fn parse_assignment(line: &str) -> Option<(&str, &str)> {
    let line = line.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t'])).unwrap_or(line);
    let (name, value) = line.split_once('=')?;
    let value = value.trim();
    let value = match value.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            value[1..]
                .split_once(quote)
                .filter(|(_, rest)| rest.is_empty() || rest.trim_start().starts_with(['#', ';']))?
                .0
        }
        _ => value.split(" #").next()?.trim_end(),
    };
    Some((name.trim(), value))
}

fn invalid(reason: &str) -> Error {
    Error::new(format!("invalid S3 credentials: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_password_files_are_parsed_like_restic() {
        for file in [&b"a b"[..], b" a b\r\n", b"\xef\xbb\xbfa b\n", b"\xff\xfea\0 \0b\0\n\0", b"\xfe\xff\0a\0 \0b"] {
            assert_eq!(parse_password(file).unwrap(), b"a b");
        }
        assert_eq!(parse_password(b"\n\x80\n\x81\xc2\xa0").unwrap(), b"\x80\n\x81");
        assert_eq!(parse_password(b"\xef\xbb\xbf\x80").unwrap(), b"\x80");
        assert_eq!(parse_password(b"\xff\xfea\0\n").unwrap(), b"a");
        assert!(parse_password(b" \n").is_err());
    }

    #[test]
    fn s3_credentials_are_read_from_env_and_ini_formats() {
        for file in [
            "AWS_ACCESS_KEY_ID=k\nAWS_SECRET_ACCESS_KEY=s=#\nAWS_DEFAULT_REGION=r # comment",
            "\u{feff}export AWS_ACCESS_KEY_ID=\"k\"\r\n# comment\r\nexport AWS_SECRET_ACCESS_KEY='s=#'\r\nAWS_REGION=r\r\n",
            "[default]\naws_access_key_id = k\naws_secret_access_key = s=#\nregion = r\n[b]\naws_access_key_id = x",
            "[only]\naws_access_key_id = k\naws_secret_access_key = s=#\nregion = r",
        ] {
            let Account { credentials, region, .. } = parse_credentials(file.as_bytes()).unwrap();
            let credentials = credentials.unwrap();
            assert_eq!((credentials.key(), credentials.secret(), region.as_deref()), ("k", "s=#", Some("r")));
        }
    }

    #[test]
    fn invalid_s3_credentials_are_explained_but_not_quoted() {
        for (file, expected) in [
            (&b"\xff\xfeA\0=\0x\0"[..], "AWS_ACCESS_KEY_ID is missing"),
            (b"\xff\xfe\0\0", "line 1"),
            (b"A=\xe9", "save it as UTF-8"),
            (b"\nhunter2", "line 2"),
            (b"A=\"hunter2", "line 1"),
            (b"AWS_ACCESS_KEY_ID=hunter2", "AWS_SECRET_ACCESS_KEY is missing"),
            (b"[a]\nx=1\n[b]\nx=2", "several profiles"),
        ] {
            let message = parse_credentials(file).err().unwrap().to_string();
            assert!(message.contains(expected) && !message.contains("hunter2"), "{message}");
        }
    }

    proptest::proptest! {
        #[test]
        fn password_and_credentials_parsers_do_not_panic_on_arbitrary_files(bytes: Vec<u8>, text in "[\\[\\]='\"#é\u{a0} \na]{0,20}") {
            for file in [&bytes, text.as_bytes()] {
                let _ = (parse_password(file), parse_credentials(file));
            }
        }
    }
}
