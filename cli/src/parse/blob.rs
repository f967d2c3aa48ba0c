//! Parses `--secret` and `--config` of services.

use skep_engine::docker::service::{FileReference, FileTarget};

use super::csv;

/// One `--secret`: `NAME`, or `source=NAME[,target=FILE][,uid=…][,gid=…][,mode=…][,on-change=signal=HUP|none]`.
/// With `type=env` or `type=mount`, the name may come first without `source=`, as in podman.
pub(crate) fn parse_secret_reference(text: &str) -> Result<FileReference, String> {
    let (name, reference) = parse_reference(text, "secret")?;
    Ok(FileReference { secret_name: Some(name), ..reference })
}

/// Parses one `--config`, with the same syntax as [`parse_secret_reference`].
pub(crate) fn parse_config_reference(text: &str) -> Result<FileReference, String> {
    let (name, reference) = parse_reference(text, "config")?;
    Ok(FileReference { config_name: Some(name), ..reference })
}

fn parse_reference(text: &str, object_kind: &str) -> Result<(String, FileReference), String> {
    let default_owner_id = || Some("0".to_owned());
    let mut file = FileTarget { name: None, uid: default_owner_id(), gid: default_owner_id(), mode: Some(0o444) };
    let (mut name, mut on_change, mut kind) = (String::new(), None, None);
    let fields = csv::split_csv_fields(text)?;
    let has_option = |key: &str| {
        fields
            .iter()
            .filter_map(|field| field.split_once('='))
            .any(|(field_key, _)| field_key.eq_ignore_ascii_case(key))
    };
    match fields.as_slice() {
        [bare_name] if !bare_name.contains('=') => name.clone_from(bare_name),
        fields => {
            for (index, field) in fields.iter().enumerate() {
                if index == 0 && !field.contains('=') && has_option("type") {
                    name.clone_from(field);
                    continue;
                }
                let key_value = field.split_once('=').filter(|(key, _)| !key.is_empty());
                let (key, option_value) =
                    key_value.ok_or_else(|| format!("invalid field '{field}' must be a key=value pair"))?;
                match key.to_ascii_lowercase().as_str() {
                    "source" | "src" => option_value.clone_into(&mut name),
                    "target" => file.name = Some(option_value.to_owned()),
                    "type" => kind = Some(option_value.to_owned()),
                    "uid" => file.uid = Some(option_value.to_owned()),
                    "gid" => file.gid = Some(option_value.to_owned()),
                    "on-change" => on_change = Some(option_value.to_owned()),
                    "mode" => file.mode = Some(parse_file_mode(option_value)?),
                    _ => return Err(format!("invalid field in {object_kind} request: {key}")),
                }
            }
        }
    }
    if name.is_empty() {
        return Err("source is required".to_owned());
    }
    if kind.as_deref() == Some("env") && ["uid", "gid", "mode"].into_iter().any(has_option) {
        return Err("uid, gid and mode apply to files: remove them, or type=env".to_owned());
    }
    file.name = file.name.filter(|target| !target.is_empty()).or_else(|| Some(name.clone()));
    Ok((name, FileReference { file: Some(file), on_change, kind, ..FileReference::default() }))
}

/// Parses a file mode as Go parses a number: octal with a leading zero, else decimal.
fn parse_file_mode(text: &str) -> Result<u32, String> {
    let lowercase_text = text.to_ascii_lowercase();
    let syntax_error = || format!("invalid mode specified: strconv.ParseUint: parsing {text:?}: invalid syntax");
    if text.contains('+') {
        return Err(syntax_error());
    }
    let parsed_mode = match lowercase_text.split_at_checked(2) {
        Some(("0x", digits)) => u32::from_str_radix(digits, 16),
        Some(("0b", digits)) => u32::from_str_radix(digits, 2),
        Some(("0o", digits)) => u32::from_str_radix(digits, 8),
        _ if lowercase_text.starts_with('0') => u32::from_str_radix(&lowercase_text, 8),
        _ => lowercase_text.parse(),
    };
    parsed_mode.map_err(|_| syntax_error())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn secret_and_config_flags_parse_short_and_long_syntax() {
        let short = parse_secret_reference("db").unwrap();
        assert_eq!(short.secret_name.as_deref(), Some("db"));
        let file = short.file.unwrap();
        assert_eq!((file.name.as_deref(), file.uid.as_deref(), file.mode), (Some("db"), Some("0"), Some(0o444)));
        let live = parse_secret_reference("source=db,on-change=signal=HUP").unwrap();
        assert_eq!(live.on_change.as_deref(), Some("signal=HUP"));
        let long = parse_config_reference("source=app,target=/etc/app.conf,uid=33,gid=44,mode=0440").unwrap();
        assert_eq!(long.config_name.as_deref(), Some("app"));
        let file = long.file.unwrap();
        assert_eq!(
            (file.name.as_deref(), file.gid.as_deref(), file.mode),
            (Some("/etc/app.conf"), Some("44"), Some(0o440))
        );
    }

    #[test]
    fn invalid_secret_flags_get_docker_error_messages() {
        for (text, message) in [
            ("", "source is required"),
            ("target=x", "source is required"),
            ("db,target=x", "invalid field 'db' must be a key=value pair"),
            ("source=db,=x", "invalid field '=x' must be a key=value pair"),
            ("source=db,colour=red", "invalid field in secret request: colour"),
            ("source=db,mode=rw", "invalid mode specified: strconv.ParseUint: parsing \"rw\": invalid syntax"),
        ] {
            assert_eq!(parse_secret_reference(text).unwrap_err(), message, "{text}");
        }
        assert_eq!(
            (parse_file_mode("0o400").unwrap(), parse_file_mode("256").unwrap(), parse_file_mode("0").unwrap()),
            (0o400, 0o400, 0)
        );
        assert!(parse_file_mode("0x").is_err() && parse_file_mode("+1").is_err());
    }

    #[test]
    fn secret_flag_accepts_type_env_and_rejects_file_mode_for_env() {
        let secret = parse_secret_reference("db,type=env,target=PASSWORD").unwrap();
        assert_eq!(secret, parse_secret_reference("source=db,target=PASSWORD,type=env").unwrap());
        assert_eq!(secret.kind.as_deref(), Some("env"));
        assert!(parse_secret_reference("db,type=env,mode=0400").unwrap_err().contains("apply to files"));
    }
}
