//! Deploying the output of `stack config` is the same as deploying its files.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::fs;
use std::path::{Path, PathBuf};

use skep_compose::{Config, Environment, Project, Request, load};

use super::desired::{DesiredStack, build_desired_stack};
use crate::host::compose::fixture::accepted_keys;

/// Compose files, the first of which may be in memory.
#[derive(Clone)]
struct Input {
    files: Vec<PathBuf>,
    text: Option<String>,
    environment: Environment,
    profiles: Vec<String>,
}

impl Input {
    fn new(files: Vec<PathBuf>, text: Option<String>) -> Self {
        let variables = [("WORD", "a$b"), ("GREETING", "$hello"), ("SOCKET", "/run/a.sock"), ("HOME", "/home/$a")];
        let environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Self { files, text, environment, profiles: vec!["tools".to_owned()] }
    }

    fn run<T>(
        &self,
        name: Option<&str>,
        is_raw: bool,
        load: fn(&Request<'_>) -> skep_compose::Result<T>,
    ) -> skep_compose::Result<T> {
        let read = |path: &Path| match &self.text {
            Some(text) if path == self.files[0] => Ok(text.clone()),
            _ => crate::host::compose::fixture::read_neighbour(path).or_else(|_| fs::read_to_string(path)),
        };
        load(&Request {
            files: self.files.clone(),
            directory: self.files[0].parent().unwrap().to_owned(),
            name: name.map(str::to_owned),
            environment: self.environment.clone(),
            env_files: Vec::new(),
            profiles: self.profiles.clone(),
            services: Vec::new(),
            is_raw,
            read: &read,
        })
    }

    fn project(&self, name: Option<&str>) -> Project {
        let loaded = self.run(name, false, load);
        loaded.unwrap_or_else(|error| panic!("{error}\n{}", self.text.as_deref().unwrap_or_default())).project
    }

    /// All that a plan is computed from, or the reason for the refusal without its position.
    fn desired(&self, stack: &str) -> Result<String, String> {
        match build_desired_stack(&self.project(Some(stack))) {
            Ok(desired) => {
                Ok(format!("{:#?}", DesiredStack { warnings: Vec::new(), inactive_services: Vec::new(), ..desired }))
            }
            Err(error) => Err(error.to_string().split_once(": ").unwrap().1.to_owned()),
        }
    }
}

fn elsewhere(text: String) -> Input {
    Input::new(vec!["/elsewhere/-".into()], Some(text))
}

fn fixtures() -> Vec<Input> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let list = |directory: PathBuf| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let is_compose = |path: &PathBuf| {
        path.extension().is_some_and(|it| it == "yaml" || it == "yml")
            && fs::read_to_string(path).unwrap().lines().any(|line| line == "services:")
    };
    let clients = list(root.join("tests/clients")).filter(|path| path.is_dir()).flat_map(list).filter(is_compose);
    let mut all: Vec<Input> = clients.map(|file| Input::new(vec![file], None)).collect();
    assert!(all.len() >= 6);
    let files = ["base.yaml", "override.yaml"].map(|name| root.join("cli/compose/tests/round_trip").join(name));
    let every_key = accepted_keys(|project| build_desired_stack(project).map(drop)).join("\n");
    for input in [
        Input::new(files[..1].into(), None),
        Input::new(files.into(), None),
        Input::new(vec!["/p/compose.yaml".into()], Some(every_key)),
    ] {
        input.desired("prod").unwrap();
        all.push(input);
    }
    all
}

/// The fixtures that can be deployed as a stack.
pub(super) fn fixture_stacks(name: &str) -> Vec<DesiredStack> {
    fixtures().iter().filter_map(|input| build_desired_stack(&input.project(Some(name))).ok()).collect()
}

#[test]
fn compose_bundle_yields_same_stack_as_its_files() {
    for input in fixtures() {
        let local = input.run(Some("prod"), false, load).unwrap();
        let desired = |project| build_desired_stack(project).map_err(|error| error.to_string());
        let bundle = skep_compose::Bundle::new(&local, &|path| fs::read(path)).unwrap();
        let sent = serde_json::to_vec(&bundle).unwrap();
        let remote = serde_json::from_slice::<skep_compose::Bundle>(&sent).unwrap().unpack().unwrap();
        let (a, b) = (desired(&local.project), desired(&remote.project));
        assert_eq!(format!("{a:?}"), format!("{b:?}"));
        assert_eq!(a.map(|it| it.secrets_and_configs).ok(), b.map(|it| it.secrets_and_configs).ok());
        assert_eq!((&local.warnings, &local.project.usual_name), (&remote.warnings, &remote.project.usual_name));
    }
}

#[test]
fn deploying_the_output_of_stack_config_changes_nothing() {
    for (mut original, is_raw) in fixtures().into_iter().flat_map(|input| [(input.clone(), false), (input, true)]) {
        let text = original.run(None, is_raw, Config::for_stack).unwrap().to_yaml().unwrap();
        let mut printed = Input { profiles: Vec::new(), ..elsewhere(text.clone()) };
        for name in ["UNSET", "GREETING", "TAG", "PORT", "REPLICAS", "INSTANCE", "WHO", "KEY", "PAGES", "b", "word"] {
            printed.environment.insert(name.to_owned(), "7".to_owned());
        }
        if is_raw {
            original.environment = printed.environment.clone();
        }
        printed.environment.insert("HOME".to_owned(), "/root".to_owned());
        for stack in ["prod", "staging"] {
            match (original.desired(stack), printed.desired(stack)) {
                (Ok(a), Ok(b)) => assert_eq!(a.lines().zip(b.lines()).find(|(a, b)| a != b), None, "{text}"),
                (a, b) => assert_eq!(a.err(), b.err(), "{text}"),
            }
        }
    }
}

#[test]
fn compose_config_output_loads_as_the_same_project_from_another_directory() {
    for (original, is_raw) in fixtures().iter().flat_map(|input| [(input, false), (input, true)]) {
        let config = original.run(None, is_raw, Config::for_compose).unwrap();
        for text in [config.to_yaml().unwrap(), config.to_json()] {
            let parts =
                |it: Project| format!("{:#?}", (it.name, it.services, it.networks, it.volumes, it.secrets, it.configs));
            let (a, b) = (parts(original.project(None)), parts(elsewhere(text.clone()).project(None)));
            assert_eq!(a.lines().zip(b.lines()).find(|(a, b)| a != b), None, "{text}");
        }
    }
    let built = elsewhere("services: {web: {build: {target: a}}}".to_owned()).run(None, false, Config::for_compose);
    assert!(built.unwrap().to_yaml().unwrap().contains("context: /elsewhere"));
}

#[test]
fn stack_config_prints_no_default_and_no_secret() {
    let text = "services:\n  db:\n    image: i\nvolumes:\n  data: {}\nsecrets:\n  key:\n    environment: WORD\n";
    for is_raw in [false, true] {
        let config = |text: String| elsewhere(text).run(None, is_raw, Config::for_stack);
        assert_eq!(config(text.to_owned()).unwrap().to_yaml().unwrap(), text);
        assert!(config(text.replace("image: i", "imgae: $I")).unwrap_err().to_string().contains("'imgae'"));
        let warnings = config(text.replace("environment: WORD", "file: $WORD")).unwrap().warnings().len();
        assert_eq!(warnings, usize::from(is_raw));
    }
}

#[test]
fn stack_config_keeps_the_project_name_of_the_files() {
    for is_raw in [false, true] {
        let config = elsewhere("name: app\nservices: {db: {image: i}}".to_owned()).run(None, is_raw, Config::for_stack);
        assert_eq!(elsewhere(config.unwrap().to_yaml().unwrap()).project(Some("prod")).usual_name, "app");
    }
}

#[test]
fn stack_config_expands_the_project_name_in_file_paths_and_volume_keys_with_a_warning() {
    for setting in [
        "env_file: [{path: '/p/${COMPOSE_PROJECT_NAME}.env', required: false}]",
        "env_file: '/p/${COMPOSE_PROJECT_NAME}.env'",
        "label_file: '/p/${COMPOSE_PROJECT_NAME}.env'",
        "volumes: ['${COMPOSE_PROJECT_NAME}_data:/d']",
    ] {
        let text = format!("services: {{db: {{image: i, {setting}}}}}\nvolumes: {{words_data: }}");
        let original = Input::new(vec!["/words/compose.yaml".into()], Some(text));
        let config = original.run(None, false, Config::for_stack).unwrap();
        let mut named = elsewhere(original.text.clone().unwrap());
        named.environment.insert("COMPOSE_PROJECT_NAME".to_owned(), "words".to_owned());
        assert_eq!(named.run(None, false, Config::for_stack).unwrap().to_json(), config.to_json());
        assert!(config.warnings()[0].message.contains("only for the stack words"), "{setting}");
        assert_eq!(elsewhere(config.to_yaml().unwrap()).desired("words").unwrap(), original.desired("words").unwrap());
    }
}

#[test]
fn config_without_interpolation_reports_a_variable_set_only_by_an_included_env_file() {
    let text = "include: [{path: sub/variable.yaml, env_file: sub/literal.env}]\nservices: {db: {image: i}}";
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../compose/tests/round_trip/-");
    let mut input = Input::new(vec![file], Some(text.to_owned()));
    assert!(input.run(None, true, Config::for_stack).unwrap_err().to_string().contains("variable.yaml:2"));
    assert_eq!(input.run(None, true, Config::for_compose).unwrap().warnings().len(), 1);
    input.run(None, false, Config::for_stack).unwrap();
    input.environment.insert("A".to_owned(), "2".to_owned());
    input.run(None, true, Config::for_stack).unwrap();
}
