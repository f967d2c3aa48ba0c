//! The output of `stack config` and `compose config`: one document that means the same as the files.

use std::cell::Cell;
use std::path::Path;

use serde_json::{Map, Value, json};

use crate::load::{PROJECT_NAME, load_tree, read_env_files, without_repetitions};
use crate::location::{Error, Result, Warning};
use crate::model::Service;
use crate::project::{self, LoadContext};
use crate::{Project, Request, deferred, output};

/// A placeholder for the stack name, because `stack config` takes no stack name. The placeholder passes validation wherever a real stack
/// name would.
const STACK_PLACEHOLDER: &str = "stack7f3c9a1e5d";
const LOST_VARIABLE: &str = "this value needs a variable from the env file of an include, which the output cannot refer to: \
                             set the variable in the project's .env or in the environment, or allow interpolation";
const RESOURCES: [&str; 4] = ["networks", "volumes", "secrets", "configs"];

/// A project's files as one document.
#[derive(Debug)]
pub struct Config {
    document: Value,
    warnings: Vec<Warning>,
    project: Option<Project>,
}

impl Config {
    /// Builds the document for `compose config`. As in Docker Compose, it includes the names of the project and of all its resources.
    ///
    /// # Errors
    /// Same errors as [`load`](crate::load()).
    pub fn for_compose(request: &Request<'_>) -> Result<Self> {
        let (mut config, context) = Self::load(request, request.name.as_deref())?;
        for position in context.include_dependent_values {
            config.warnings.push(Warning { place: Some(position), message: LOST_VARIABLE.to_owned() });
        }
        let document = &mut config.document;
        set_name(document, Some(&context.name));
        for section in RESOURCES {
            for (resource_key, resource) in
                entries(document, section).filter(|(_, definition)| definition.is_object() || definition.is_null())
            {
                if resource["name"].is_null() && (resource["external"].is_null() || resource["external"] == false) {
                    resource["name"] = json!(format!("{}_{resource_key}", context.name));
                }
            }
        }
        for build in entries(document, "services").filter_map(|(_, service)| service.get_mut("build")?.as_object_mut())
        {
            build.entry("context").or_insert_with(|| escaped(&request.directory.display().to_string()));
        }
        Ok(config)
    }

    /// Builds the document for `stack config`. Deploying the document under any name has the same effect as deploying the files under that
    /// name. If the files cannot be loaded without the name, the document is for the Compose project's name, with a warning.
    ///
    /// # Errors
    /// Same errors as [`load`](crate::load()).
    pub fn for_stack(request: &Request<'_>) -> Result<Self> {
        let name_selects_file = Cell::new(false);
        let read_file = |path: &Path| {
            name_selects_file.set(name_selects_file.get() || path.to_string_lossy().contains(STACK_PLACEHOLDER));
            (request.read)(path)
        };
        let tracking_request = Request {
            files: request.files.clone(),
            directory: request.directory.clone(),
            name: request.name.clone(),
            environment: request.environment.clone(),
            env_files: request.env_files.clone(),
            profiles: request.profiles.clone(),
            services: request.services.clone(),
            is_raw: request.is_raw,
            read: &read_file,
        };
        let load_result = Self::load(&tracking_request, Some(STACK_PLACEHOLDER));
        let assumes_name = name_selects_file.get() || load_result.is_err();
        let blames_name = name_selects_file.get()
            || load_result.as_ref().is_err_and(|error| error.to_string().contains(STACK_PLACEHOLDER));
        let hint = format!("set {PROJECT_NAME} to the stack's name");
        let (mut config, context) = if assumes_name {
            let mut environment = request.environment.clone();
            read_env_files(&mut environment, &request.directory, &request.env_files, request.read, &mut Vec::new())?;
            Self::load(
                &tracking_request,
                environment.get(PROJECT_NAME).map(String::as_str).filter(|name| !name.is_empty()),
            )
            .map_err(|error| match load_result {
                Err(first_error) if !blames_name => first_error,
                _ => error.map_message(|message| format!("{message} (if the name is wrong, {hint})")),
            })?
        } else {
            load_result?
        };
        if let Some(position) = context.include_dependent_values.first() {
            return Err(Error::at(position, LOST_VARIABLE));
        }
        let Self { document, warnings, project } = &mut config;
        if assumes_name {
            let message = format!(
                "{PROJECT_NAME} selects a file or a key, so the output is only for the stack {}: for another, {hint}",
                context.name
            );
            warnings.push(Warning { place: None, message });
        }
        // A deploy needs the Compose project's name to recognise volumes named after it, and to name the image of a service that has
        // `build` but no `image`.
        let needs_name = assumes_name
            || project.as_ref().is_some_and(|project| project.place(&["name"]).is_some())
            || entries(document, "services").any(|(_, service)| service["image"].is_null());
        if let Some(project) = project {
            remove_derived_values(project, document);
            pin_environment(project, document, warnings);
            add_referenced_inactive_services(project, document)?;
            set_name(document, needs_name.then_some(&project.usual_name));
        } else if needs_name && (context.usual_name.is_some() || document["name"].is_null()) {
            let directory = project::project_name_from_directory(&request.directory);
            set_name(document, Some(context.usual_name.as_ref().unwrap_or(&directory)));
        }
        // Remove `profiles` from the enabled services. Otherwise a deploy without `--profile` would leave them out, and `--prune` would
        // remove them.
        for (_, service) in entries(document, "services") {
            let mut profiles = service["profiles"].as_array().into_iter().flatten().filter_map(Value::as_str);
            if profiles.any(|profile| context.enables_profile(profile)) {
                remove(service, "profiles");
            }
        }
        for section in RESOURCES {
            entries(document, section)
                .filter(|(_, definition)| definition.is_null())
                .for_each(|(_, definition)| *definition = json!({}));
        }
        restore_stack_variable(document)?;
        warnings.iter_mut().for_each(|warning| warning.message = with_stack_variable(&warning.message));
        Ok(config)
    }

    fn load<'a>(request: &'a Request<'a>, name: Option<&str>) -> Result<(Self, LoadContext<'a>)> {
        let (tree, context, mut warnings) = load_tree(request, name, request.is_raw)?;
        let (document, project) = if request.is_raw {
            let mut document = deferred::to_document(&tree)?;
            deferred::warn_of_unresolved_paths(&tree, "", &mut warnings);
            entries(&mut document, "services").try_for_each(|(_, service)| inline_literal_files(service, &context))?;
            (document, None)
        } else {
            let project = Project::new(tree, context.clone(), &mut warnings)?;
            (project.to_document()?, Some(project))
        };
        Ok((Self { document, warnings: without_repetitions(warnings), project }, context))
    }

    /// The parsed Compose project, for further validation; `None` if variable interpolation was turned off.
    pub fn project(&self) -> Option<&Project> {
        self.project.as_ref()
    }

    /// Warnings for the user.
    pub fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// The document as YAML.
    ///
    /// # Errors
    /// The document cannot be serialized as YAML.
    pub fn to_yaml(&self) -> Result<String> {
        output::to_yaml(&self.document)
    }

    /// The document as JSON.
    pub fn to_json(&self) -> String {
        format!("{:#}\n", self.document)
    }
}

fn entries<'a>(parent: &'a mut Value, key: &str) -> impl Iterator<Item = (&'a String, &'a mut Value)> + use<'a> {
    parent.get_mut(key).and_then(Value::as_object_mut).into_iter().flatten()
}

fn remove(parent: &mut Value, field_name: &str) -> Option<Value> {
    parent.as_object_mut()?.shift_remove(field_name)
}

/// Filters the mapping at `key`, and removes it if nothing is left.
fn retain(parent: &mut Value, key: &str, should_keep: impl FnMut(&String, &mut Value) -> bool) {
    let Some(fields) = parent.get_mut(key).and_then(Value::as_object_mut) else { return };
    fields.retain(should_keep);
    if fields.is_empty() {
        remove(parent, key);
    }
}

fn escaped(text: &str) -> Value {
    json!(text.replace('$', "$$"))
}

fn set_name(document: &mut Value, name: Option<&String>) {
    remove(document, "name");
    if let Some((root_map, name)) = document.as_object_mut().zip(name) {
        root_map.shift_insert(0, "name".to_owned(), escaped(name));
    }
}

/// Removes the values that the loader added, such as default resource names. A deploy derives them again from the stack's name.
fn remove_derived_values(project: &Project, document: &mut Value) {
    retain(document, "networks", |key, _| project.place(&["networks", key]).is_some());
    for section in RESOURCES {
        for (key, resource) in entries(document, section) {
            if project.place(&[section, key, "name"]).is_none() {
                remove(resource, "name");
            }
        }
    }
    for (key, service) in entries(document, "services") {
        for field in ["networks", "depends_on"] {
            retain(service, field, |name, _| project.place(&["services", key, field, name]).is_some());
        }
    }
}

/// Makes the document independent of the environment variables at deploy time. Secrets are the exception, because they are never printed.
fn pin_environment(project: &Project, document: &mut Value, warnings: &mut Vec<Warning>) {
    for (key, service) in entries(document, "services") {
        retain(service, "environment", |name, value| {
            let path = ["services", key, "environment", name];
            warnings
                .extend(value.is_null().then(|| project.warning(&path, "the variable is not set, and is left out")));
            !value.is_null()
        });
    }
    for (key, config) in entries(document, "configs").filter(|(_, config)| config["content"].is_null()) {
        if let Some(variable_value) =
            config["environment"].as_str().and_then(|name| project.secret_or_config_variable("configs", key, name))
        {
            remove(config, "environment");
            config["content"] = escaped(variable_value);
        }
    }
}

/// Adds the inactive services that an affinity or a backup refers to. Such a reference is valid only if its service is defined, even if the
/// service is not deployed.
fn add_referenced_inactive_services(project: &Project, document: &mut Value) -> Result<()> {
    for (key, service) in &project.inactive {
        let mut affinities = project.services.values().flat_map(|active_service| {
            active_service.extensions.affinity.iter().chain(&active_service.extensions.anti_affinity)
        });
        let mut volumes = service.volumes.iter().filter_map(|mount| project.volumes.get(mount.source.as_ref()?));
        if affinities.any(|affinity| affinity.service == *key)
            || volumes.any(|volume| !volume.extensions.backup.is_empty())
        {
            let mut service_json = output::entry_to_json(service, project.service_source(key))?;
            output::escape_dollars(&mut service_json);
            document["services"][key] = service_json;
        }
    }
    Ok(())
}

/// Inlines `env_file` and `label_file` in a document that is not interpolated, unless they may refer to variables.
fn inline_literal_files(service: &mut Value, context: &LoadContext<'_>) -> Result<()> {
    let has_no_variables = |path: &String| {
        !path.contains('$') && (context.request.read)(Path::new(path)).is_ok_and(|text| !text.contains('$'))
    };
    for (file_key, inline_key) in [("env_file", "environment"), ("label_file", "labels")] {
        // Skip inlining if the `env_file` or `label_file` value cannot be deserialized. That happens when the key is absent, or when a
        // boolean field holds an uninterpolated variable.
        let Ok(mut files) = serde_json::from_value::<Service>(json!({file_key: service[file_key]})) else { continue };
        if service[inline_key].is_array()
            || !files.env_file.iter().map(|file| &file.path).chain(&files.label_file).all(has_no_variables)
        {
            continue;
        }
        project::resolve_service_variables(&mut files, &context.environment, context.request, &mut Vec::new())?;
        let mut merged_values = json!(files)[inline_key].take();
        output::escape_dollars(&mut merged_values);
        entries(service, inline_key).for_each(|(name, value)| merged_values[name] = value.take());
        service[inline_key] = merged_values;
        remove(service, file_key);
    }
    Ok(())
}

fn with_stack_variable(text: &str) -> String {
    text.replace(STACK_PLACEHOLDER, &format!("${{{PROJECT_NAME}}}"))
}

fn restore_stack_variable(value: &mut Value) -> Result<()> {
    // Mapping keys are not interpolated, so use the `NAME=VALUE` list form if a key contains the stack's name.
    if let Some(fields) = value.as_object_mut().filter(|it| it.keys().any(|key| key.contains(STACK_PLACEHOLDER))) {
        let fields: Map<_, _> = std::mem::take(fields);
        *value = output::to_pair_list(fields.into_iter().map(|(key, value)| (key.replace('$', "$$"), value)))?;
    }
    match value {
        Value::String(text) => *text = with_stack_variable(text),
        Value::Array(items) => items.iter_mut().try_for_each(restore_stack_variable)?,
        Value::Object(fields) => fields.values_mut().try_for_each(restore_stack_variable)?,
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
    Ok(())
}
