//! The image behind HTTP routes: an nginx that reports the request that it has received.

use anyhow::Result;
use serde_json::json;

use super::layer::{LayerBuilder, Packing};
use super::tutorial::{busybox_layer, nginx_layer};
use super::{Format, Image};

/// `whoami:latest`, which listens on ports 80 and 8080. `/files/small` has 1 KiB, and `/files/large` 1 MiB.
///
/// # Errors
/// When Debian's busybox-static or nginx is missing.
pub fn image() -> Result<Image> {
    let mut site = LayerBuilder::default();
    site.file("etc/nginx/nginx.conf", 0o644, include_bytes!("../../clients/routes/whoami.conf"))?
        .directory("var/www/files/", 0o755)?
        .file("var/www/files/small", 0o644, &[b'x'; 1 << 10])?
        .file("var/www/files/large", 0o644, &vec![b'x'; 1 << 20])?;
    let packing = Packing::Plain;
    let layers = [busybox_layer("whoami", false, packing)?, nginx_layer(packing)?, site.finish(packing)?];
    let config =
        json!({"Env": ["PATH=/usr/sbin:/bin"], "Cmd": ["nginx", "-g", "daemon off;"], "StopSignal": "SIGQUIT"});
    Image::build("library/whoami", "latest", Format::Oci, &layers, &config)
}
