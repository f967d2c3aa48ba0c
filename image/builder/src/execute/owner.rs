//! Resolves the owner of new files with an image's `/etc/passwd` and `/etc/group`.

use std::path::Path;

use skep_common::input;

use crate::error::{Error, Result};
use crate::tree::{Content, Tree};

/// Resolves `USER[:GROUP]`. Without a group, a name has its primary group, and a number has the group of that number.
pub(super) fn resolve(image: &Tree, text: &str) -> Result<(u32, u32)> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let (uid, primary_gid) = match user {
        "" | "root" => (0, 0),
        _ => user.parse().map_or_else(|_| look_up(image, "/etc/passwd", user), |id| Ok((id, id)))?,
    };
    let gid = match group {
        "" => primary_gid,
        "root" => 0,
        _ => group.parse().or_else(|_| look_up(image, "/etc/group", group).map(|(gid, _)| gid))?,
    };
    Ok((uid, gid))
}

/// The third and fourth field of a name's line.
fn look_up(image: &Tree, file: &str, name: &str) -> Result<(u32, u32)> {
    let text = match image.follow(Path::new(file))?.map(|node| node.entry.content) {
        Some(Content::File { path, .. }) => {
            input::read_text_lossy(&path).map_err(Error::file("read", Path::new(file)))?
        }
        _ => String::new(),
    };
    let ids = text.lines().find_map(|line| {
        let mut fields = line.trim().strip_prefix(name)?.strip_prefix(':')?.split(':').skip(1).map(str::parse);
        Some((fields.next()?.ok()?, fields.next().and_then(Result::ok).unwrap_or_default()))
    });
    ids.ok_or_else(|| {
        format!("{name} is not in the image's {file}: create it in an earlier step, or use a number").into()
    })
}
