//! Tests of the planner, on base images without files or settings.

use std::path::PathBuf;

use proptest::prelude::*;
use skep_runtime::config::ContainerConfig;

use super::*;
use crate::{BuildImage, Context};

/// Plans a Dockerfile on empty base images. Also returns the names of those.
fn plan_text(dockerfile: &str, options: &[(&str, &str)]) -> Result<(Vec<Stage>, Vec<String>)> {
    let options = options.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    let build = Build {
        request: &BuildImage { options, ..BuildImage::default() },
        file_name: "Dockerfile".to_owned(),
        dockerfile: dockerfile.to_owned(),
        context: Context { directory: PathBuf::new(), ignored: std::sync::Arc::default() },
        named_contexts: BTreeMap::new(),
        platform: Platform::host(),
        container: ContainerConfig::default(),
        secrets: BTreeMap::new(),
        agents: BTreeMap::new(),
        imported: crate::StepResults::default(),
    };
    let mut images = Vec::new();
    let stages = plan(&build, &mut |name, _| {
        images.push(name.to_owned());
        Ok(HeldImage::default())
    })?;
    Ok((stages, images))
}

/// What the last step contributes to its cache key.
fn last_action(dockerfile: &str, argument: &str) -> String {
    let (stages, _) = plan_text(dockerfile, &[("build-arg", argument)]).unwrap();
    serde_json::to_string(stages.last().unwrap().steps.last().unwrap().action.as_ref().unwrap()).unwrap()
}

#[test]
fn build_argument_changes_the_key_of_each_step_that_can_see_it() {
    for instruction in [
        "COPY a /$V/",
        "COPY $V /",
        "COPY --chown=$V a /",
        "COPY --chmod=$V a /",
        "COPY <<END /a\n$V\nEND",
        "WORKDIR /$V",
        "USER $V\nWORKDIR /a",
        "RUN env",
        "ENV A=$V\nRUN env",
    ] {
        let dockerfile = format!("FROM base\nARG V\n{instruction}\n");
        assert_ne!(last_action(&dockerfile, "V=644"), last_action(&dockerfile, "V=755"), "{instruction}");
    }
    for dockerfile in ["ARG V\nFROM base\nRUN env", "FROM base\nARG V\nCOPY a /", "FROM base\nRUN env"] {
        assert_eq!(last_action(dockerfile, "V=644"), last_action(dockerfile, "V=755"), "{dockerfile}");
    }
}

#[test]
fn plan_has_only_the_stages_that_the_target_reads() {
    let dockerfile =
        "FROM a AS tools\nFROM b AS test\nRUN --mount=from=tools,target=/m true\nFROM c\nCOPY --from=tools / /\n";
    for (target, names, images) in [("", ["tools", "stage-2"], ["c", "a"]), ("test", ["tools", "test"], ["b", "a"])] {
        let (stages, loaded) = plan_text(dockerfile, &[("target", target)]).unwrap();
        assert_eq!(Vec::from_iter(stages.iter().map(|stage| stage.name.as_str())), names);
        assert_eq!(loaded, images);
    }
}

#[test]
fn plan_error_names_the_line() {
    for instruction in
        ["COPY --chmod=u+q a /", "COPY --chwon=1 a /", "COPY a", "RUN --mount=type=tape,target=/m true", "ENV A=${B"]
    {
        let error = plan_text(&format!("FROM base\n\n{instruction}\n"), &[]).unwrap_err();
        assert_eq!(error.lines, Some(3..=3), "{instruction}: {error}");
    }
}

const WORDS: &[&str] = &[
    "\nFROM a",
    "\nRUN ",
    "\nCOPY ",
    "\nADD ",
    "\nARG ",
    "\nENV ",
    "\nEXPOSE ",
    "\nHEALTHCHECK ",
    "\nONBUILD ",
    "\nSHELL ",
    " AS ",
    "--mount=",
    "--from=",
    "--chmod=",
    "type=cache",
    "<<",
    "-",
    "A",
    "\nA\n",
    "${",
    "}",
    "$",
    "%",
    "#",
    "/",
    "*",
    "?",
    ":",
    "=",
    ",",
    "[",
    "]",
    "\"",
    "'",
    "\\",
    " ",
    "\n",
    "é",
    "0",
    "99999999999",
];

proptest! {
    #[test]
    fn any_text_gives_a_plan_or_a_message(words in prop::collection::vec(prop::sample::select(WORDS), 0..24)) {
        match plan_text(&format!("FROM base\nENV A=aéa{}", words.concat()), &[]) {
            Ok((stages, _)) => prop_assert!(!stages.is_empty()),
            Err(error) => prop_assert!(!error.message.is_empty()),
        }
    }
}
