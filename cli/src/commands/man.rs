//! `man`: generates man pages from the same command tree as `--help`.

use std::fs::create_dir_all;
use std::io;

use anyhow::{Context, Result};
use clap::Command;
use clap_mangen::Man;
use skep_engine::VERSION;

use crate::args::{system, usage};

/// Implements `skep man`.
pub(super) fn write_man_pages(args: &system::Man) -> Result<i32> {
    let directory = &args.directory;
    let write_pages = || {
        create_dir_all(directory)?;
        generate_man_pages()?.into_iter().try_for_each(|(name, page)| std::fs::write(directory.join(name), page))
    };
    write_pages().with_context(|| format!("cannot write manual pages to {}", directory.display()))?;
    Ok(0)
}

/// The file name and the content of every man page.
pub(crate) fn generate_man_pages() -> io::Result<Vec<(String, Vec<u8>)>> {
    // Generate no man page for the `help` subcommand, because it would only duplicate the other commands' man pages.
    let mut command_tree = usage::full_command_tree().mut_subcommand("help", |help| help.hide(true));
    // Gives each command the name of its page: skep-service-create.
    command_tree.build();
    let mut pages = Vec::new();
    render_pages_recursively(&command_tree, &mut pages)?;
    Ok(pages)
}

fn render_pages_recursively(command: &Command, pages: &mut Vec<(String, Vec<u8>)>) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        render_pages_recursively(subcommand, pages)?;
    }
    let (page, mut text) = (Man::new(command.clone()).source(format!("skep {VERSION}")).manual("skep"), Vec::new());
    page.render(&mut text)?;
    pages.push((page.get_filename(), text));
    Ok(())
}
