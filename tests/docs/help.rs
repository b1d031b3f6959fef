//! Generates the command reference from the texts that `--help` prints.

use std::{collections::BTreeSet, fmt::Write as _};

use clap::{Arg, Command, CommandFactory as _};

use crate::docs::{assert_generated, read, root};

const FOLDER: &str = "docs/reference/commands";
const NOTICE: &str = "<!-- Generated from `--help`; update with: scripts/fix -->";
/// The options under these headings are the same for all commands, and are listed once.
const COMMON_HEADINGS: [&str; 2] = ["Connection", "Output"];

/// The text as Markdown. Indented paragraphs are code.
fn prose(text: &(impl ToString + ?Sized)) -> String {
    let escape = |line: &str| {
        let parts = line.split('`').enumerate().map(|(index, part)| match index % 2 {
            0 => part.replace('\\', "\\\\").replace('<', "\\<").replace('*', "\\*"),
            _ => part.to_owned(),
        });
        Vec::from_iter(parts).join("`")
    };
    let (text, mut markdown, mut is_code) = (text.to_string(), String::new(), false);
    for line in text.lines().chain([""]) {
        let code = line.strip_prefix("  ");
        if code.is_some() != is_code {
            is_code = !is_code;
            markdown += if is_code { "\n```text\n" } else { "```\n" };
        }
        markdown += &code.map_or_else(|| escape(line), str::to_owned);
        markdown.push('\n');
    }
    markdown.trim().to_owned()
}

fn cell(text: &(impl ToString + ?Sized)) -> String {
    Vec::from_iter(prose(text).split_whitespace()).join(" ").replace('|', "\\|")
}

fn row(arg: &Arg) -> String {
    let short = arg.get_short().map(|it| format!("`-{it}`, ")).unwrap_or_default();
    let help = arg.get_long_help().or(arg.get_help()).map(cell).unwrap_or_default();
    let mut sentences = vec![help];
    if arg.get_action().takes_values() {
        let choices = arg.get_possible_values().into_iter().filter(|it| !it.is_hide_set());
        let choices = Vec::from_iter(choices.map(|it| match it.get_help() {
            Some(help) => format!("`{}` ({})", it.get_name(), cell(help)),
            None => format!("`{}`", it.get_name()),
        }));
        sentences.extend((!choices.is_empty()).then(|| format!("One of {}", choices.join(", "))));
        let defaults =
            Vec::from_iter(arg.get_default_values().iter().map(|it| it.to_string_lossy()));
        let default = defaults.join(",");
        sentences.extend((!default.is_empty()).then(|| format!("Default: `{default}`")));
    }
    sentences.extend(arg.get_env().map(|it| format!("Variable: `{}`", it.display())));
    assert!(sentences.iter().any(|it| !it.is_empty()), "`{arg}` needs a help text");
    let sentences = sentences.iter().filter(|it| !it.is_empty()).map(|it| it.trim_end_matches('.'));
    format!(
        "| {short}`{}` | {} |\n",
        cell(&format!("`{arg}`")).trim_matches('`'),
        Vec::from_iter(sentences).join(". ")
    )
}

fn is_common(arg: &Arg) -> bool {
    arg.get_help_heading().is_some_and(|it| COMMON_HEADINGS.contains(&it))
}

fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let is_shown = |it: &&Arg| {
        !it.is_hide_set() && !["help", "version"].contains(&it.get_long().unwrap_or(""))
    };
    let rows: String = args.filter(is_shown).map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n|---|---|\n{rows}") }
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help")
}

/// Describes a command, and all below it.
fn describe(command: &Command, name: &str, level: &str, page: &mut String) {
    let about = command.get_long_about().or(command.get_about()).map(prose).unwrap_or_default();
    let usage = command
        .clone()
        .render_usage()
        .to_string()
        .replace("Usage: ", "")
        .replace("\n       ", "\n");
    write!(page, "\n{level} `{name}`\n\n{about}\n\n```text\n{usage}\n```\n").unwrap();
    *page += &table(command.get_arguments().filter(|it| !is_common(it)));
    if command.get_arguments().any(is_common) {
        *page += "\nIt also takes the [common options](README.md#common-options).\n";
    }
    if let Some(more) = command.get_after_long_help().or(command.get_after_help()) {
        writeln!(page, "\n{}", prose(more)).unwrap();
    }
    for below in subcommands(command) {
        describe(below, &format!("{name} {}", below.get_name()), "##", page);
    }
}

/// The commands that have a page, with their names. `ctl` is too large for one.
fn commands_with_pages(program: &Command) -> Vec<(String, &Command)> {
    let pages = subcommands(program).flat_map(|command| match command.get_name() {
        "ctl" => {
            Vec::from_iter(subcommands(command).map(|it| (format!("ctl {}", it.get_name()), it)))
        }
        name => vec![(name.to_owned(), command)],
    });
    pages.collect()
}

#[test]
fn the_reference_pages_match_the_help() {
    let mut program = tombolo_cli::cli::Cli::command();
    program.build();
    let mut index = format!(
        "# Commands\n\n{NOTICE}\n\nThese pages have the texts of `tombolo --help`. [Command line](../cli.md) describes \
         contexts, output and exit codes.\n\n| command | purpose |\n|---|---|\n"
    );
    let (mut files, mut contents) = (BTreeSet::from(["README.md".to_owned()]), String::new());
    for (name, command) in commands_with_pages(&program) {
        let (file, mut page) = (format!("{}.md", name.replace(' ', "-")), String::new());
        describe(command, &format!("tombolo {name}"), "#", &mut page);
        assert_generated(
            &format!("{FOLDER}/{file}"),
            &format!("{}\n{NOTICE}\n", page.trim_start()),
        );
        let about = command.get_about().map(cell).unwrap_or_default();
        writeln!(index, "| [`{name}`]({file}) | {about} |").unwrap();
        writeln!(contents, "  - [{name}](reference/commands/{file})").unwrap();
        files.insert(file);
    }
    let get = program.find_subcommand("get").unwrap();
    let common = table(get.get_arguments().filter(|it| is_common(it)));
    write!(
        index,
        "\n## Common options\n\nEvery command that calls a cluster takes these.\n{common}"
    )
    .unwrap();
    assert_generated(&format!("{FOLDER}/README.md"), &index);

    let summary = read("docs/SUMMARY.md");
    let lines =
        summary.lines().filter(|it| !it.starts_with("  - ") || !it.contains("reference/commands/"));
    let lines = lines.map(|line| match line.ends_with("(reference/commands/README.md)") {
        true => format!("{line}\n{contents}"),
        false => format!("{line}\n"),
    });
    assert_generated("docs/SUMMARY.md", &String::from_iter(lines));
    for file in std::fs::read_dir(root().join(FOLDER)).unwrap() {
        let file = file.unwrap().file_name().into_string().unwrap();
        assert!(files.contains(&file), "{FOLDER}/{file} has no command");
    }
}
