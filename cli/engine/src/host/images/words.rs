//! Docker's progress and status messages for pull, push and load, shared by the CLI and the API.

use skep_image::{LayerEvent, Loaded, Pushed, Reference};

/// The status of a tag that is skipped when all tags of a repository are pulled.
pub const SKIPPED: &str = "Skipped: not an image";

/// The status message for a layer.
pub fn layer_status(event: &LayerEvent) -> String {
    match event {
        LayerEvent::Pulling => "Pulling fs layer".to_owned(),
        LayerEvent::Waiting => "Waiting".to_owned(),
        LayerEvent::Downloading { .. } => "Downloading".to_owned(),
        LayerEvent::Retrying { seconds } => format!("Retrying in {seconds} seconds"),
        LayerEvent::Verifying => "Verifying Checksum".to_owned(),
        LayerEvent::DownloadComplete => "Download complete".to_owned(),
        LayerEvent::Extracting { .. } => "Extracting".to_owned(),
        LayerEvent::Loading { .. } => "Loading layer".to_owned(),
        LayerEvent::PullComplete => "Pull complete".to_owned(),
        LayerEvent::AlreadyExists => "Already exists".to_owned(),
        LayerEvent::Preparing => "Preparing".to_owned(),
        LayerEvent::Pushing { .. } => "Pushing".to_owned(),
        LayerEvent::Pushed => "Pushed".to_owned(),
        LayerEvent::LayerExists => "Layer already exists".to_owned(),
        LayerEvent::Mounted { from: source_repository } => format!("Mounted from {source_repository}"),
    }
}

/// The first message of a pull, in two parts: `latest` and `Pulling from library/nginx`.
pub fn pull_started_message(reference: &Reference) -> (String, String) {
    let version = match (reference.digest(), reference.tag()) {
        (Some(digest), _) => digest.to_string(),
        (None, tag) => tag.unwrap_or("latest").to_owned(),
    };
    (version, format!("Pulling from {}", reference.path()))
}

/// The final message of a pull.
pub fn pull_finished_message(name: &str, up_to_date: bool) -> String {
    let status_text = if up_to_date { "Image is up to date" } else { "Downloaded newer image" };
    format!("Status: {status_text} for {name}")
}

/// The first message of a push.
pub fn push_started_message(reference: &Reference) -> String {
    format!("The push refers to repository [{}]", reference.name())
}

/// The final message of a tag's push.
pub fn push_finished_message(tag: &str, pushed: &Pushed) -> String {
    format!("{tag}: digest: {} size: {}", pushed.digest, pushed.size)
}

/// The lines that `image load` prints for one loaded image.
pub fn loaded(image: &Loaded) -> Vec<String> {
    let rename_messages = image.taken.iter().map(|(name, previous_image)| {
        let name = name.familiar_reference();
        format!("The image {name} already exists, renaming the old one with ID {previous_image} to empty string")
    });
    let names = image.names.iter().map(|name| format!("Loaded image: {}", name.familiar_reference()));
    let id_message = image.names.is_empty().then(|| format!("Loaded image ID: {}", image.id));
    rename_messages.chain(names).chain(id_message).collect()
}
