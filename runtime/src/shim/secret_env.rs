//! Environment variables that hold secrets. The shim keeps their values in memory; launch.json has only the names.

use crate::error::{Error, Result};
use crate::kernel::Process;
use crate::kernel::secret_files::ContentsMemfd;
use crate::records::resolve::merge_variables;

/// `NAME=value` for each variable. It has no `Debug`, so that no log can show it.
pub(super) struct SecretEnv(Vec<String>);

impl SecretEnv {
    /// Removes the variables' values from the end of `contents`, leaving only the in-memory files. The process that started the shim has
    /// validated the values.
    pub(super) fn take_from(contents: &mut ContentsMemfd, names: &[String]) -> Result<Self> {
        let values = contents.take_last(names.len()).map_err(Error::syscall_error("read the secret variables"))?;
        Ok(Self(
            names
                .iter()
                .zip(values)
                .map(|(name, value)| format!("{name}={}", String::from_utf8_lossy(&value)))
                .collect(),
        ))
    }

    /// Adds the variables to a process's environment, replacing image variables with the same names.
    pub(super) fn apply_to(&self, process: &mut Process) {
        process.env = merge_variables(&self.0, &process.env);
    }

    /// Returns the value of one secret environment variable.
    pub(super) fn value(&self, name: &str) -> Result<&str> {
        let value = self.0.iter().find_map(|variable| variable.strip_prefix(name)?.strip_prefix('='));
        value.ok_or_else(|| Error::InvalidConfig(format!("the container has no secret variable {name}")))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn secret_env_values_are_separated_from_secret_file_contents() {
        let mut contents = ContentsMemfd::new(&[b"file".to_vec(), b"one".to_vec(), b"a=b".to_vec()]).unwrap();
        let env = SecretEnv::take_from(&mut contents, &["AB".to_owned(), "A".to_owned()]).unwrap();
        assert_eq!((env.value("AB").unwrap(), env.value("A").unwrap()), ("one", "a=b"));
        assert!(env.value("B").is_err());
        assert_eq!(contents.read().unwrap().0, [b"file".to_vec()]);
    }
}
