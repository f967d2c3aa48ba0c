//! Finds the base images of a Dockerfile that can be determined statically. No I/O.

use std::collections::{BTreeMap, BTreeSet};

/// The images of `FROM` and `COPY --from`, without the Dockerfile's own stages. `arguments` are the build arguments, as
/// `NAME=VALUE`. Names that cannot be resolved are left to the builder.
pub(crate) fn parse_base_images(dockerfile: &str, arguments: &[&str]) -> BTreeSet<String> {
    let build_args: BTreeMap<&str, &str> = arguments.iter().filter_map(|argument| argument.split_once('=')).collect();
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    let (mut stages, mut images, mut in_stage) = (BTreeSet::new(), BTreeSet::new(), false);
    let joined_lines = dockerfile.replace("\\\r\n", " ").replace("\\\n", " ");
    for line in joined_lines.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let mut tokens = line.split_whitespace();
        let instruction = tokens.next().unwrap_or_default().to_ascii_uppercase();
        let image = match instruction.as_str() {
            "ARG" if !in_stage => {
                for token in tokens {
                    let (name, default_value) =
                        token.split_once('=').map_or((token, None), |(name, value)| (name, Some(value)));
                    let value =
                        build_args.get(name).copied().or(default_value.map(|value| value.trim_matches(['"', '\''])));
                    variables.extend(value.map(|value| (name.to_owned(), value.to_owned())));
                }
                None
            }
            "FROM" => {
                in_stage = true;
                let tokens: Vec<&str> = tokens.filter(|token| !token.starts_with("--")).collect();
                let image = tokens.first().and_then(|token| expand_variables(token, &variables));
                let image = image.filter(|image| !stages.contains(&image.to_lowercase()));
                if let [_, keyword, stage, ..] = tokens.as_slice()
                    && keyword.eq_ignore_ascii_case("as")
                {
                    stages.insert(stage.to_lowercase());
                }
                image
            }
            "COPY" => {
                let copy_source = tokens.find_map(|token| token.strip_prefix("--from="));
                let is_stage = |name: &str| stages.contains(&name.to_lowercase()) || name.parse::<usize>().is_ok();
                copy_source.filter(|name| !is_stage(name)).and_then(|name| expand_variables(name, &variables))
            }
            _ => None,
        };
        images.extend(image.filter(|image| image != "scratch"));
    }
    images
}

/// Expands the variables in a word; `None` if one is undefined.
fn expand_variables(token: &str, variables: &BTreeMap<String, String>) -> Option<String> {
    let mut text = String::new();
    let mut unexpanded_text = token;
    while let Some((literal_prefix, after_dollar)) = unexpanded_text.split_once('$') {
        text.push_str(literal_prefix);
        let (name, default_value, remainder) = match after_dollar.strip_prefix('{') {
            Some(expression) => {
                let (expression, remainder) = expression.split_once('}')?;
                let (name, default_value) =
                    expression.split_once(":-").map_or((expression, None), |(name, text)| (name, Some(text)));
                (name, default_value, remainder)
            }
            None => {
                let name_end =
                    after_dollar.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(after_dollar.len());
                (&after_dollar[..name_end], None, &after_dollar[name_end..])
            }
        };
        text.push_str(variables.get(name).map(String::as_str).or(default_value)?);
        unexpanded_text = remainder;
    }
    Some(text + unexpanded_text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockerfile_base_images_exclude_stage_names() {
        let dockerfile = "# FROM nothing\nARG VERSION=1\nARG BASE=\"alpine\"\nARG UNSET\n\
            FROM --platform=linux/amd64 golang:${VERSION} AS build\nARG BASE=late\nFROM $BASE \\\n  as Final\n\
            COPY --from=build /a /a\nCOPY --chown=1 --from=nginx:2 /b /b\nCOPY --from=0 /c /c\n\
            FROM scratch\nfrom final\nFROM x:$UNSET\nFROM y${UNSET:-z}\n";
        let images: Vec<String> = parse_base_images(dockerfile, &["VERSION=9", "OTHER"]).into_iter().collect();
        assert_eq!(images, ["alpine", "golang:9", "nginx:2", "yz"]);
        assert!(parse_base_images("FROM ${x\nFROM\nCOPY", &[]).is_empty());
    }
}
