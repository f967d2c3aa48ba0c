//! Parses `--volume-backup` and `--volume-backup-add` of services.

use skep_common::suggest::closest_match;
use skep_engine::docker::service::VolumeBackup;

use super::csv;

const KEYS: [&str; 13] = [
    "volume",
    "target",
    "schedule",
    "time-zone",
    "keep-last",
    "keep-hourly",
    "keep-daily",
    "keep-weekly",
    "keep-monthly",
    "keep-yearly",
    "consistency",
    "pre-hook",
    "post-hook",
];

/// `volume=NAME,target=NAME,schedule=CRON[,KEY=VALUE…]`
pub(crate) fn parse_volume_backup(text: &str) -> Result<VolumeBackup, String> {
    let mut backup = VolumeBackup::default();
    for field in csv::split_csv_fields(text)? {
        let (key, value) = field.split_once('=').ok_or_else(|| {
            format!("invalid field '{field}': use key=value, or \"key=value\" with the quotes if the value has commas")
        })?;
        let parse_count =
            || value.parse::<u32>().map(Some).map_err(|_| format!("invalid {key} {value:?}: use a whole number"));
        let to_shell_command = || (!value.is_empty()).then(|| ["/bin/sh", "-c", value].map(str::to_owned).to_vec());
        match key.to_ascii_lowercase().as_str() {
            "volume" => value.clone_into(&mut backup.volume),
            "target" => value.clone_into(&mut backup.target),
            "schedule" => backup.schedule = Some(value.to_owned()),
            "time-zone" => backup.time_zone = Some(value.to_owned()),
            "keep-last" => backup.keep.get_or_insert_default().last = parse_count()?,
            "keep-hourly" => backup.keep.get_or_insert_default().hourly = parse_count()?,
            "keep-daily" => backup.keep.get_or_insert_default().daily = parse_count()?,
            "keep-weekly" => backup.keep.get_or_insert_default().weekly = parse_count()?,
            "keep-monthly" => backup.keep.get_or_insert_default().monthly = parse_count()?,
            "keep-yearly" => backup.keep.get_or_insert_default().yearly = parse_count()?,
            "consistency" => backup.consistency = Some(value.to_owned()),
            "pre-hook" => backup.pre_hook = to_shell_command(),
            "post-hook" => backup.post_hook = to_shell_command(),
            _ => {
                return Err(match closest_match(key, KEYS) {
                    Some(suggestion) => format!("unknown key '{key}': did you mean '{suggestion}'?"),
                    None => format!("unknown key '{key}': use one of {}", KEYS.join(", ")),
                });
            }
        }
    }
    if backup.volume.is_empty() || backup.target.is_empty() || backup.schedule.is_none() {
        return Err(
            "volume, target and schedule are required: 'volume=data,target=offsite,schedule=0 3 * * *'".to_owned()
        );
    }
    Ok(backup)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn volume_backup_flag_parses_all_fields() {
        let backup =
            parse_volume_backup("volume=a,target=b,\"schedule=0 3,15 * * *\",keep-daily=7,pre-hook=A=1 dump").unwrap();
        assert_eq!((backup.schedule.as_deref(), backup.keep.unwrap().daily), (Some("0 3,15 * * *"), Some(7)));
        assert_eq!(backup.pre_hook.unwrap(), ["/bin/sh", "-c", "A=1 dump"]);
        for key in KEYS {
            parse_volume_backup(&format!("volume=a,target=b,schedule=c,{key}=1")).unwrap();
        }
    }

    #[test]
    fn volume_backup_flag_errors_suggest_correct_syntax() {
        for (text, expected) in [
            ("volume=a", "are required"),
            ("schedule=0 3,15 * * *", "with the quotes"),
            ("keep-daily=-1", "whole number"),
            ("timezone=UTC", "did you mean 'time-zone'?"),
        ] {
            assert!(parse_volume_backup(text).unwrap_err().contains(expected), "{text}");
        }
    }
}
