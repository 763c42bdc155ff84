//! Writes the manual pages of all commands.

use clap::Command;
use std::io::Result;
use std::path::Path;

pub fn write(command: Command, dir: &Path) -> Result<()> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    write_with_subcommands(&command, dir)
}

fn write_with_subcommands(command: &Command, dir: &Path) -> Result<()> {
    // Use a space as the date: an empty date is omitted, and the program's name would take its field.
    let page = clap_mangen::Man::new(command.clone()).date(" ");
    let page = page.source(format!("Cairn {}", common::version())).manual("Cairn");
    let mut text = Vec::new();
    page.render(&mut text)?;
    let text = String::from_utf8_lossy(&text).replace(".SH EXTRA\n", ".SH NOTES\n");
    std::fs::write(dir.join(page.get_filename()), text)?;
    command.get_subcommands().filter(|c| !c.is_hide_set()).try_for_each(|c| write_with_subcommands(c, dir))
}
