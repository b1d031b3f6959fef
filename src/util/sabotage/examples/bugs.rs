//! Lists the bugs for `scripts/sabotage`, in columns separated by tabs: name, test, effect.

use std::io::Write;

fn main() -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    for (bug, effect, finder) in tombolo_sabotage::BUGS {
        writeln!(out, "{bug:?}\t{finder}\t{}", effect.trim())?;
    }
    Ok(())
}
