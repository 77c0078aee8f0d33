//! Writes `docs/reference` from the help texts of the commands.

use clap::CommandFactory;

fn main() -> std::io::Result<()> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference");
    std::fs::create_dir_all(directory)?;
    for (name, content) in xsan_cli::reference::pages([
        xsan_node::Args::command(),
        xsan_mount::pool::Args::command(),
        xsan_mount::files::Args::command(),
    ]) {
        std::fs::write(format!("{directory}/{name}"), content)?;
    }
    Ok(())
}
