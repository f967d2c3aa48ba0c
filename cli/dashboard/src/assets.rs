//! The dashboard's static files, embedded in the binary.

use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

/// A file's URL path, content type and content.
type Asset = (&'static str, &'static str, &'static [u8]);

macro_rules! assets {
    ($directory:expr; $($address:literal $kind:ident $file:literal,)+) => {
        &[$(($address, $kind, include_bytes!(concat!($directory, "/", $file)))),+]
    };
}

const HTML: &str = "text/html; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const IMAGE: &str = "image/svg+xml";

static ASSETS: &[Asset] = assets! {
    "../assets";
    "/" HTML "index.html",
    "/icon.svg" IMAGE "icon.svg",
    "/style.css" STYLE "style.css",
    "/actions.js" SCRIPT "actions.js",
    "/address.js" SCRIPT "address.js",
    "/charts.js" SCRIPT "charts.js",
    "/dom.js" SCRIPT "dom.js",
    "/events.js" SCRIPT "events.js",
    "/feed.js" SCRIPT "feed.js",
    "/http.js" SCRIPT "http.js",
    "/lists.js" SCRIPT "lists.js",
    "/logs.js" SCRIPT "logs.js",
    "/main.js" SCRIPT "main.js",
    "/node.js" SCRIPT "node.js",
    "/overview.js" SCRIPT "overview.js",
    "/parts.js" SCRIPT "parts.js",
    "/problems.js" SCRIPT "problems.js",
    "/routes.js" SCRIPT "routes.js",
    "/service.js" SCRIPT "service.js",
    "/shell.js" SCRIPT "shell.js",
    "/spec.js" SCRIPT "spec.js",
    "/stack.js" SCRIPT "stack.js",
    "/status.js" SCRIPT "status.js",
    "/table.js" SCRIPT "table.js",
    "/task.js" SCRIPT "task.js",
    "/terminal.js" SCRIPT "terminal.js",
    "/terminal-styles.js" SCRIPT "terminal-styles.js",
    "/volumes.js" SCRIPT "volumes.js",
    "/words.js" SCRIPT "words.js",
};

/// xterm.js, which the page loads when a shell opens.
#[cfg(xterm)]
static TERMINAL: &[Asset] = assets! {
    env!("SKEP_BUILD_XTERM");
    "/vendor/addon-fit.mjs" SCRIPT "@xterm/addon-fit/lib/addon-fit.mjs",
    "/vendor/xterm.css" STYLE "@xterm/xterm/css/xterm.css",
    "/vendor/xterm.mjs" SCRIPT "@xterm/xterm/lib/xterm.mjs",
};

/// Without xterm.js, this takes precedence over the page that would load it.
#[cfg(not(xterm))]
static TERMINAL: &[Asset] = assets! { "../assets"; "/shell.js" SCRIPT "shell-unavailable.js", };

fn find_asset(path: &str) -> Option<&'static Asset> {
    TERMINAL.iter().chain(ASSETS).find(|(asset_path, ..)| *asset_path == path)
}

/// Whether a static file exists at this URL path.
pub(crate) fn is_asset_path(path: &str) -> bool {
    find_asset(path).is_some()
}

/// Serves the requested static file.
pub(crate) async fn serve_asset(uri: Uri) -> Response {
    match find_asset(uri.path()) {
        Some((_, content_type, content)) => {
            ([(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], *content).into_response()
        }
        None => (StatusCode::NOT_FOUND, "there is no such page").into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The quoted asset names that follow `before` in a page.
    fn named<'a>(text: &'a str, before: &str) -> Vec<&'a str> {
        text.split(before).skip(1).filter_map(|rest| rest.split('"').next()).collect()
    }

    #[test]
    fn dashboard_assets_are_self_contained_and_small() {
        let text = |content: &'static [u8]| std::str::from_utf8(content).unwrap_or_default();
        let mut loaded = 0;
        for (path, _, content) in ASSETS {
            for before in ["\"./", "from \"/", "src=\"/", "href=\"/", "href: \"/"] {
                for name in named(text(content), before) {
                    let is_omitted = cfg!(not(xterm)) && name.starts_with("vendor/");
                    assert_eq!(is_asset_path(&format!("/{name}")), !is_omitted, "{path} loads {name}");
                    loaded += 1;
                }
            }
            let is_elsewhere = |address: &&str| !address.starts_with("www.w3.org/");
            let external_urls: Vec<&str> = text(content).split("://").skip(1).filter(is_elsewhere).collect();
            assert!(external_urls.iter().all(|rest| rest.starts_with(['$', '"', '`'])), "{path} names another place");
        }
        assert!(loaded > ASSETS.len());
        assert!(ASSETS.iter().map(|(.., content)| content.len()).sum::<usize>() < 400 << 10);
    }
}
