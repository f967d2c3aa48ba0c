//! Parses `--filter KEY=VALUE`.

use skep_engine::filters::Filters;

/// One `KEY=VALUE` of a `--filter` flag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Filter {
    key: String,
    value: String,
}

impl Filter {
    /// Whether one filter requires a label that the other excludes.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        let keys = [self.key.as_str(), other.key.as_str()];
        self.value == other.value && (keys == ["label", "label!"] || keys == ["label!", "label"])
    }
}

/// Reads one `--filter`.
pub(crate) fn parse_filter(text: &str) -> Result<Filter, String> {
    let (key, value) = text.split_once('=').ok_or("bad format of filter (expected name=value)")?;
    Ok(Filter { key: key.trim().to_ascii_lowercase(), value: value.trim().to_owned() })
}

/// Collects a command's `--filter` flags.
pub(crate) fn to_filters(flags: &[Filter]) -> Filters {
    let mut filters = Filters::default();
    for filter in flags {
        filters.add(&filter.key, &filter.value);
    }
    filters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_flag_parses_key_and_value() {
        assert_eq!(parse_filter(" Label = a=b "), Ok(Filter { key: "label".to_owned(), value: "a=b".to_owned() }));
        assert!(parse_filter("foo").is_err());
    }
}
