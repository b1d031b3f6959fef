//! Formats the output of a demo: endpoints, suggested commands, status and crashes.

use std::fmt::Write;
use std::path::Path;

use comfy_table::Table;
use comfy_table::presets::UTF8_FULL_CONDENSED;

use crate::control::Status;
use crate::layout::{Layout, NodePlan};
use crate::processes::Crash;
use crate::proxy::Mode;
use crate::rate::Rate;
use crate::registry::RunningDemo;

/// Formats the table of endpoints.
#[must_use]
pub fn endpoints(layout: &Layout, running: &RunningDemo) -> String {
    let scheme = if layout.certificates.is_some() { "https" } else { "http" };
    let mut table = Table::new();
    table.load_style(UTF8_FULL_CONDENSED);
    table.set_header(["node", "clients (gRPC)", "health and metrics", "links", "pid"]);
    for node in &running.nodes {
        table.add_row([
            with_zone(&node.name, node.zone.as_deref()),
            node.client.clone(),
            format!("{scheme}://{}", node.http),
            node.link.clone(),
            node.pid.map_or_else(|| "-".into(), |pid| pid.to_string()),
        ]);
    }
    format!("{table}\n")
}

fn with_zone(node: &str, zone: Option<&str>) -> String {
    zone.map_or_else(|| node.to_owned(), |zone| format!("{node} (zone {zone})"))
}

/// Formats the address of the console.
#[must_use]
pub fn console(layout: &Layout) -> String {
    let Some(node) = layout.nodes.first() else { return String::new() };
    match layout.certificates {
        None => format!("console: http://{}/console/\n", node.http),
        Some(_) => format!("console: https://{}/console/ (it asks for a token)\n", node.http),
    }
}

/// Formats suggested commands. `data_dir` is the value of `--data-dir`, `program` this executable.
#[must_use]
pub fn hints(layout: &Layout, data_dir: Option<&Path>, program: &Path) -> String {
    let mut text = "\ntry:\n".to_owned();
    if let (Some(folder), false) = (program.parent(), is_on_path(program)) {
        writeln!(text, "  export PATH=\"{}:$PATH\"", folder.display()).ok();
    }
    if let Some(contexts) = layout.contexts_file() {
        writeln!(text, "  export TOMBOLO_CONTEXTS_FILE={}", contexts.display()).ok();
    }
    for (command, meaning) in commands(layout, data_dir) {
        // Writing to a `String` never fails.
        writeln!(text, "  {command:<52} # {meaning}").ok();
    }
    writeln!(text, "\ndata and logs: {}", layout.data_dir.display()).ok();
    text.push_str("Ctrl-C stops everything\n");
    text
}

/// Whether the shell finds `program` by its name.
fn is_on_path(program: &Path) -> bool {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let name = program.file_name().unwrap_or_default();
    let mut candidates = std::env::split_paths(&folders).map(|folder| folder.join(name));
    let found = candidates.find(|path| path.exists());
    found.is_some_and(|path| path.canonicalize().ok() == program.canonicalize().ok())
}

fn commands(layout: &Layout, data_dir: Option<&Path>) -> Vec<(String, String)> {
    let regions = &layout.shape.regions;
    let first_of = |region: &str| layout.nodes_of(region).next();
    let mut commands = Vec::new();
    let mut add = |command: String, meaning: String| commands.push((command, meaning));
    let Some(home) = regions.first() else { return commands };
    let Some(node) = first_of(home) else { return commands };
    let is_secure = layout.certificates.is_some();
    let target = |node: &NodePlan| match is_secure {
        true => format!("--context {}", node.region),
        false => format!("-e {}", node.client),
    };
    add(format!("tombolo put {} hello world", target(node)), format!("write in {home}"));
    for region in &regions[1..] {
        if let Some(node) = first_of(region) {
            add(format!("tombolo get {} hello", target(node)), format!("read in {region}"));
        }
    }
    if !is_secure {
        add(format!("curl {}/v1/kv/default/hello", node.http), "read over HTTP".into());
    }
    let scheme = if is_secure { "-k 'https" } else { "'http" };
    add(format!("curl {scheme}://{}/readyz?verbose'", node.http), format!("check {}", node.name));
    if layout.shape.nodes > 3 {
        add(
            format!("tombolo ctl placement status {}", target(node)),
            "show each node's share".into(),
        );
    }
    let option = data_dir.map(|path| format!(" --data-dir {}", path.display())).unwrap_or_default();
    let mut add_demo = |command: String, meaning: &str| {
        add(format!("tombolo demo {command}{option}"), meaning.into());
    };
    add_demo("status".into(), "show nodes and network");
    if let Some(other) = regions.get(1) {
        add_demo(format!("partition {home} {other}"), "partition two regions");
        add_demo("heal".into(), "end the partition");
    }
    if let Some(last) = layout.nodes_of(home).last() {
        add_demo(format!("kill {}", last.name), "kill -9 a node");
        add_demo(format!("restart {}", last.name), "restart it");
    }
    if let Some(zone) = layout.shape.zones.last() {
        add_demo(format!("kill-zone {home} {zone}"), "kill -9 the nodes of a zone");
        add_demo(format!("restart-zone {home} {zone}"), "restart them");
    }
    commands
}

/// Formats the reply to `status`.
#[must_use]
pub fn status(status: &Status) -> String {
    let mut nodes = Table::new();
    nodes.load_style(UTF8_FULL_CONDENSED).set_header(["node", "state", "pid", "clients (gRPC)"]);
    for node in &status.nodes {
        nodes.add_row([
            with_zone(&node.name, node.zone.as_deref()),
            node.state.clone(),
            node.pid.map_or_else(|| "-".into(), |pid| pid.to_string()),
            node.client.clone(),
        ]);
    }
    let mut network = Table::new();
    network.load_style(UTF8_FULL_CONDENSED);
    network.set_header([
        "from",
        "to",
        "network",
        "one way",
        "connections",
        "delivered bytes",
        "rate",
    ]);
    for link in &status.network {
        let mode = match link.mode {
            Mode::Pass => "open",
            Mode::Blackhole => "BLOCKED",
            Mode::Reset => "BLOCKED (reset)",
        };
        network.add_row([
            link.from.clone(),
            link.to.clone(),
            mode.into(),
            format!("{} ms", link.delay_ms),
            link.connections.to_string(),
            link.delivered_bytes.to_string(),
            Rate(link.bits_per_second).to_string(),
        ]);
    }
    format!(
        "{} has been running for {} s in {}\n{nodes}\n{network}\n",
        status.cluster_id, status.up_seconds, status.data_dir
    )
}

/// Formats an unexpected exit, with the end of the log.
#[must_use]
pub fn crash(crash: &Crash) -> String {
    let mut text = format!("{} exited unexpectedly: {}\n", crash.name, crash.exit_status);
    for line in crash.log_tail.lines() {
        writeln!(text, "  | {line}").ok();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Shape;
    use crate::processes::Fleet;

    #[tokio::test]
    async fn the_suggested_commands_contain_real_names_and_addresses() {
        let shape = Shape {
            cluster_id: "demo-1".into(),
            regions: vec!["us".into(), "eu".into()],
            nodes: 2,
            peer_nodes: None,
            zones: Vec::new(),
            shards: 1,
            base_port: 7101,
            secure: false,
            encrypts_files: false,
        };
        let layout = Layout::plan(Path::new("/demo"), shape);
        let fleet = Fleet::new(Vec::new()).unwrap();
        let running = RunningDemo::describe(&layout, &fleet, Path::new("/demo/control.sock"));

        let program = Path::new("/nowhere/tombolo");
        let text =
            endpoints(&layout, &running) + &hints(&layout, Some(Path::new("/demo")), program);

        for node in &layout.nodes {
            assert!(text.contains(&node.name) && text.contains(&node.client.to_string()), "{text}");
        }
        for command in [
            "export PATH=\"/nowhere:$PATH\"",
            "tombolo put -e 127.0.0.1:7101 hello world",
            "tombolo get -e 127.0.0.1:7109 hello",
            "curl 127.0.0.1:7104/v1/kv/default/hello",
            "tombolo demo partition us eu --data-dir /demo",
            "tombolo demo kill us-2 --data-dir /demo",
        ] {
            assert!(text.contains(command), "{command} is not in\n{text}");
        }
    }

    #[test]
    fn a_single_region_gets_no_partition_command() {
        let shape = Shape {
            cluster_id: "demo-1".into(),
            regions: vec!["us".into()],
            nodes: 1,
            peer_nodes: None,
            zones: Vec::new(),
            shards: 1,
            base_port: 7101,
            secure: false,
            encrypts_files: false,
        };
        let layout = Layout::plan(Path::new("/demo"), shape);

        let text = hints(&layout, None, Path::new("/nowhere/tombolo"));

        assert!(!text.contains("partition"), "{text}");
        assert!(text.contains("tombolo demo status "), "{text}");
    }
}
