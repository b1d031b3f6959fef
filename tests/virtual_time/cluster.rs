//! Servers and commands of the unchanged program, in a world of the scheduler.

use std::{
    collections::BTreeMap,
    fmt::Write,
    fs::{self, File},
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use tempfile::TempDir;
use tombolo_scheduler::{Host, Process, Signal, Trace, World};
use tombolo_testing::{SMALL_FILES, program};

const PORTS: [&str; 4] = ["client", "raft", "link", "http"];
/// No command may take longer.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) regions: &'static [&'static str],
    /// In each region.
    pub(super) nodes: usize,
    pub(super) shards: usize,
    /// The nodes take turns in these.
    pub(super) zones: &'static [&'static str],
    pub(super) is_encrypted: bool,
    /// For `--set`.
    pub(super) settings: &'static [&'static str],
}

pub(super) const THREE_NODES: Shape =
    Shape { regions: &["us"], nodes: 3, shards: 3, zones: &[], is_encrypted: false, settings: &[] };
pub(super) const ZONED: Shape = Shape { zones: &["a", "b", "c"], ..THREE_NODES };

pub(super) struct Node {
    pub(super) name: String,
    pub(super) host: Host,
    pub(super) process: Process,
    line: String,
}

/// Every node has a host and a disk of its own, and the default timeouts.
pub(super) struct Cluster {
    pub(super) world: World,
    pub(super) nodes: Vec<Node>,
    shape: Shape,
    /// Where commands run.
    client: Host,
    commands: BTreeMap<Process, String>,
    /// Programs work here, and so need no path that differs between runs.
    directory: TempDir,
}

/// The address of a node's port, by its place in [`PORTS`].
pub(super) fn address(region: usize, node: usize, port: usize) -> String {
    format!("127.0.0.1:{}", 7000 + 1000 * region + 10 * node + port)
}

impl Shape {
    /// Of up to three nodes.
    fn addresses(self, region: usize, port: usize) -> Vec<String> {
        (1..=self.nodes.min(3)).map(|node| address(region, node, port)).collect()
    }
}

fn configuration(shape: Shape, region: usize, node: usize) -> String {
    let Shape { regions, shards, .. } = shape;
    let ports = |node| {
        let line = |(port, name)| format!("{name} = \"{}\"\n", address(region, node, port));
        String::from_iter(PORTS.into_iter().enumerate().map(line))
    };
    let name = regions[region];
    let mut text = format!(
        "cluster_id = \"virtual\"\ncluster_key = \"a secret of the whole cluster\"\nshards = {shards}\n\
         region = \"{name}\"\nnode_id = {node}\n[listen]\n{}",
        ports(node)
    );
    for id in 1..=shape.nodes {
        write!(text, "[[nodes]]\nid = {id}\n{}", ports(id)).unwrap();
    }
    for (index, name) in regions.iter().enumerate() {
        let (number, links) = (index + 1, shape.addresses(index, 2));
        writeln!(text, "[[regions]]\nname = {name:?}\nnumber = {number}\nlink = {links:?}")
            .unwrap();
    }
    text
}

impl Cluster {
    /// Waits until all regions are healthy.
    pub(super) fn start(seed: u64, shape: Shape) -> Self {
        let mut cluster = Self::spawn_nodes(seed, shape);
        cluster.wait_until_healthy();
        cluster
    }

    pub(super) fn spawn_nodes(seed: u64, shape: Shape) -> Self {
        let (mut world, directory) = (World::new(seed).unwrap(), TempDir::new().unwrap());
        if shape.nodes < 10 {
            world.keep_events();
        }
        fs::write(directory.path().join("contexts.toml"), "").unwrap();
        let (client, nodes, commands) = (world.add_host(), Vec::new(), BTreeMap::new());
        let backups = directory.path().join("backups");
        fs::create_dir(&backups).unwrap();
        world.mount(client, &backups).unwrap();
        let mut cluster = Self { world, nodes, shape, client, commands, directory };
        for (region, region_name) in shape.regions.iter().enumerate() {
            let mut zones = shape.zones.iter().cycle();
            for node in 1..=shape.nodes {
                let name = format!("{region_name}-{node}");
                fs::write(
                    cluster.path(&format!("{name}.toml")),
                    configuration(shape, region, node),
                )
                .unwrap();
                let mut arguments = format!("--config {name}.toml");
                arguments.extend(zones.next().map(|zone| format!(" --zone {zone}")));
                arguments.extend(shape.settings.iter().map(|it| format!(" --set {it}")));
                if shape.is_encrypted {
                    cluster.run(&format!("key create {name}.key"));
                    arguments += &format!(" --set storage.key_file={name}.key");
                }
                cluster.add_node(&name, &arguments);
            }
        }
        cluster
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn endpoints(&self, region: usize) -> String {
        self.shape.addresses(region, 0).join(",")
    }

    pub(super) fn add_node(&mut self, name: &str, arguments: &str) {
        let (host, disk) = (self.world.add_host(), self.path(name));
        fs::create_dir(&disk).unwrap();
        self.world.mount(host, &disk).unwrap();
        let line = format!("server {arguments} --data-dir {name}/data {}", SMALL_FILES.join(" "));
        let process = self.spawn(host, name, &line);
        self.nodes.push(Node { name: name.to_owned(), host, process, line });
    }

    /// Starts a node that a fault has killed.
    pub(super) fn restart(&mut self, index: usize) {
        let Node { name, host, process, line } = &self.nodes[index];
        let status = self.world.status(*process).map(|it| it.code());
        assert_eq!(status, Some(None), "{name} was not killed:\n{}", self.output(name));
        self.nodes[index].process = self.spawn(*host, &name.clone(), &line.clone());
    }

    /// Starts all nodes that have ended, as a service manager would.
    pub(super) fn restart_ended(&mut self) {
        for index in 0..self.nodes.len() {
            let Node { name, host, process, line } = &self.nodes[index];
            if self.world.status(*process).is_some() {
                self.nodes[index].process = self.spawn(*host, &name.clone(), &line.clone());
            }
        }
    }

    pub(super) fn cut_all_power(&mut self) {
        for index in 0..self.nodes.len() {
            self.world.cut_power(self.nodes[index].host).unwrap();
            self.restart(index);
        }
    }

    pub(super) fn signal(&mut self, index: usize, signal: Signal) {
        self.world.signal(self.nodes[index].process, signal).unwrap();
    }

    fn spawn(&mut self, host: Host, log: &str, line: &str) -> Process {
        let log = self.path(&format!("{log}.log"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        let mut command = Command::new(program());
        command.args(line.split(' ')).current_dir(self.directory.path());
        command.env_clear().env("TOMBOLO_CONTEXTS_FILE", "contexts.toml");
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.world.spawn(host, command).unwrap()
    }

    pub(super) fn output(&self, log: &str) -> String {
        fs::read_to_string(self.path(&format!("{log}.log"))).unwrap()
    }

    /// Starts a command.
    pub(super) fn begin(&mut self, line: &str) -> Process {
        let log = format!("{} {}", self.commands.len(), line.split(' ').next().unwrap());
        let process = self.spawn(self.client, &log, line);
        self.commands.insert(process, log);
        process
    }

    /// The output of a command, as an error if it has failed.
    pub(super) fn outcome(&mut self, command: Process) -> Result<String, String> {
        let status = self.world.wait(command, COMMAND_TIME_MAX).unwrap();
        let output = self.output(&self.commands[&command]);
        if status.success() { Ok(output) } else { Err(output) }
    }

    pub(super) fn try_run(&mut self, line: &str) -> Result<String, String> {
        let command = self.begin(line);
        self.outcome(command)
    }

    pub(super) fn run(&mut self, line: &str) -> String {
        self.try_run(line).unwrap_or_else(|output| panic!("`{line}` has failed:\n{output}"))
    }

    pub(super) fn sleep(&mut self, millis: u64) {
        self.world.run_for(Duration::from_millis(millis)).unwrap();
    }

    /// Every region must be healthy within half a minute.
    pub(super) fn wait_until_healthy(&mut self) {
        let deadline = self.world.now() + Duration::from_secs(30);
        self.sleep(2000);
        for region in 0..self.shape.regions.len() {
            let line = format!("ctl status --fail -o table -e {}", self.endpoints(region));
            while let Err(status) = self.try_run(&line) {
                assert!(self.world.now() < deadline, "{status}");
                self.sleep(2000);
            }
        }
    }

    /// Checks that all nodes still run. Returns the trace, the output of each program, and RocksDB's random ids.
    pub(super) fn finish(self) -> (Trace, Vec<String>) {
        for Node { name, process, .. } in &self.nodes {
            assert_eq!(self.world.status(*process), None, "{name}:\n{}", self.output(name));
        }
        eprintln!("{} in {:?}", self.world.trace(), self.world.now());
        let logs = self.nodes.iter().map(|it| &it.name).chain(self.commands.values());
        // Some messages have absolute paths.
        let directory = self.directory.path().to_str().unwrap();
        let outputs = logs.map(|it| self.output(it).replace(directory, ""));
        let ids = self.nodes.iter().map(|it| {
            let id = fs::read(self.path(&it.name).join("data/data/db/IDENTITY")).unwrap();
            id.escape_ascii().to_string()
        });
        (self.world.trace().clone(), outputs.chain(ids).collect())
    }
}
