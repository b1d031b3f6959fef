//! Commands and their flags, from the help texts of a program.

use std::path::Path;

use tombolo_testing::Invocation;

use crate::released::listing::{Listing, NEEDS};

pub(crate) fn list(program: &Path) -> Listing {
    let mut listing = Listing::default();
    let mut commands = vec!["tombolo".to_owned()];
    while let Some(command) = commands.pop() {
        let words = command.split(' ').skip(1);
        let help = Invocation::of(program).args(words).arg("-h").run().succeeds();
        commands.extend(add_command(&mut listing, &command, &help));
    }
    listing
}

/// Adds the facts of a help text. Returns the subcommands.
pub(crate) fn add_command(listing: &mut Listing, command: &str, help: &str) -> Vec<String> {
    let (_, help) = help.split_once("Usage: ").expect("a usage");
    let (usage, sections) = help.split_once("\n\n").expect("options");
    let usage: Vec<&str> = usage.lines().next().unwrap_or_default().split(' ').collect();
    let required = usage.iter().filter(|word| word.starts_with("--") || word.starts_with("<--"));
    required.for_each(|flag| listing.add(command, format!("{NEEDS}{flag}")));

    let (mut subcommands, mut operands) = (Vec::new(), 0);
    for (heading, entry) in entries(sections) {
        let (names, description) = entry.split_once("  ").unwrap_or((&entry, ""));
        let name = match heading {
            "Commands:" if names == "help" => continue,
            "Commands:" => {
                subcommands.push(format!("{command} {names}"));
                continue;
            }
            _ if names.starts_with('-') => names.split([' ', '[']).find(|it| it.starts_with("--")),
            _ if names.starts_with(['<', '[']) => None,
            _ => continue,
        };
        let name = name.map_or_else(|| format!("operand {}", operands + 1), str::to_owned);
        if names.starts_with('-') {
            let value = if names.contains('<') { " VALUE" } else { "" };
            listing.add(command, format!("{name}{value}"));
            if let Some((short, _)) = names.split_once(", ") {
                listing.add(command, format!("{short} is {name}"));
            }
        } else {
            operands += 1;
            listing.add(command, &name);
            if names.starts_with('<') {
                listing.add(command, format!("{NEEDS}{name}"));
            }
            if names.ends_with("...") {
                listing.add(command, format!("{name} repeats"));
            }
        }
        let description = description.split_whitespace().collect::<Vec<_>>().join(" ");
        let values = description.split_once("[possible values: ").map_or("", |(_, it)| it);
        let values = values.split(']').next().unwrap_or_default().split_terminator(", ");
        values.for_each(|value| listing.add(command, format!("{name}={value}")));
    }
    subcommands
}

/// The entries of all sections, each with its heading, and on one line.
fn entries(sections: &str) -> Vec<(&str, String)> {
    let (mut heading, mut entries) = ("", Vec::<(&str, String)>::new());
    for line in sections.lines().filter(|line| !line.trim().is_empty()) {
        let text = line.trim_start();
        match (line.len() - text.len(), entries.last_mut()) {
            (0, _) => heading = text,
            // Flags without a short form are indented further, and descriptions even more.
            (7.., Some((_, entry))) => *entry += &format!("  {text}"),
            _ => entries.push((heading, text.to_owned())),
        }
    }
    entries.retain(|(heading, _)| !heading.starts_with("Example"));
    entries
}
