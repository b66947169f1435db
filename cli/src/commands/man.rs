//! `millpond man`: generates man pages from the help texts.

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use serde_json::json;

use crate::commands::help;
use crate::failure::Failure;
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub struct ManArgs {
    /// Write a page for every command into this directory, which is created if necessary. Without
    /// it, the main page is printed.
    dir: Option<PathBuf>,
}

/// Writes all pages, or prints the main one.
pub fn run(args: &ManArgs, format: Format) -> Result<(), Failure> {
    let mut command = help::command().disable_help_subcommand(true);
    command.build();
    let Some(dir) = &args.dir else {
        let mut page = Vec::new();
        render(&command, &mut page).map_err(Failure::Stdout)?;
        return output::bytes(&page);
    };
    let mut files = Vec::new();
    let written = std::fs::create_dir_all(dir).and_then(|()| write_all(&command, dir, &mut files));
    written.map_err(|error| Failure::ManPages { dir: dir.clone(), error })?;
    match format {
        Format::Json => output::json(&json!({"directory": dir.to_string_lossy(), "files": files})),
        Format::Human => {
            output::line(format!("wrote {} man pages to {}", files.len(), dir.display()))
        }
    }
}

/// Writes the pages of `command` and its subcommands, and appends their names to `files`.
fn write_all(command: &Command, dir: &Path, files: &mut Vec<String>) -> io::Result<()> {
    let name = Man::new(command.clone()).get_filename();
    let mut page = Vec::new();
    render(command, &mut page)?;
    std::fs::write(dir.join(&name), page)?;
    files.push(name);
    let mut children = command.get_subcommands().filter(|child| !child.is_hide_set());
    children.try_for_each(|child| write_all(child, dir, files))
}

fn render(command: &Command, page: &mut Vec<u8>) -> io::Result<()> {
    // `clap_mangen` would join the lines of examples into one paragraph, so they are added here.
    let plain = command.clone().after_help(None).after_long_help(None);
    let source = concat!("millpond ", env!("CARGO_PKG_VERSION"));
    // An empty date must be quoted, or the following fields of the title line shift.
    let man = Man::new(plain).date("\"\"").source(source);
    man.manual("Millpond Manual").render(page)?;
    let closing = command.get_after_long_help().map(ToString::to_string);
    closing_sections(&closing.unwrap_or_default()).to_writer(page)
}

/// Converts the text below the options. A paragraph that starts with a `Heading:` line becomes a
/// section with its line breaks preserved.
fn closing_sections(text: &str) -> Roff {
    let mut roff = Roff::new();
    for paragraph in text.split("\n\n") {
        let (first, rest) = paragraph.split_once('\n').unwrap_or((paragraph, ""));
        let body = match first.strip_suffix(':').filter(|_| !first.starts_with(' ')) {
            Some(heading) => {
                roff.control("SH", [heading.to_uppercase().as_str()]);
                rest
            }
            None => {
                roff.control("PP", []);
                paragraph
            }
        };
        roff.control("nf", []);
        for line in body.lines() {
            roff.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
        }
        roff.control("fi", []);
    }
    roff
}
