//! Displays an error together with its causes.

/// An error with all its causes, joined by colons, as sent over pipes and stored in `state.json`.
pub(crate) struct DisplayChain<'a, E>(pub(crate) &'a E);

impl<E: std::error::Error> std::fmt::Display for DisplayChain<'_, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)?;
        let mut source = self.0.source();
        while let Some(cause) = source {
            write!(f, ": {cause}")?;
            source = cause.source();
        }
        Ok(())
    }
}
