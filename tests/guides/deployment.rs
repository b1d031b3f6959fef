//! Deploys two regions with the files and commands of `deploy.md` and `add-region.md`. Each machine of
//! the pages gets four ports on this one.

use std::{collections::BTreeMap, net::SocketAddr};

use tombolo_testing::{
    Home, Outcome, Process, SMALL_FILES, TIMEOUT, block_until,
    markdown::{Page, read},
    port_after, server_ports,
};

const PORTS: [u16; 4] = [7101, 7102, 7103, 7104];

struct Deployment {
    /// They stop before their files are deleted.
    servers: Vec<Process>,
    machines: BTreeMap<String, SocketAddr>,
    home: Home,
}

/// The first TOML block of a page that contains `text`.
fn file(page: &str, text: &str) -> String {
    let blocks = Page::parse(page).blocks.into_iter().filter(|it| it.language == "toml");
    let found = blocks.map(|it| it.lines.join("\n") + "\n").find(|it| it.contains(text));
    found.unwrap_or_else(|| panic!("no file has `{text}`"))
}

/// The arguments of the first command of a page that begins with `start`.
fn command<'a>(page: &'a str, start: &str) -> &'a str {
    let mut commands = page.lines().filter_map(|it| it.trim().strip_prefix("$ tombolo "));
    commands.find(|it| it.starts_with(start)).unwrap_or_else(|| panic!("no command `{start}`"))
}

fn replace_ports(text: &str, host: &str, first: SocketAddr) -> String {
    PORTS.iter().zip(0..).fold(text.to_owned(), |text, (port, offset)| {
        text.replace(&format!("{host}:{port}"), &port_after(first, offset))
    })
}

impl Deployment {
    fn with_own_ports(&self, text: &str) -> String {
        let machines = self.machines.iter();
        machines.fold(text.to_owned(), |text, (host, first)| replace_ports(&text, host, *first))
    }

    fn run(&self, line: &str) -> Outcome {
        let line = format!("{} --timeout={}s", self.with_own_ports(line), TIMEOUT.as_secs() / 2);
        self.home.run(&line)
    }

    #[track_caller]
    fn wait_for(&self, line: &str, is_done: impl Fn(&str) -> bool) {
        block_until(&format!("`{line}` shows the result"), || {
            let outcome = self.run(line);
            outcome.is_success() && is_done(&outcome.out)
        });
    }

    /// Starts a node with the page's file, changed as its comments say.
    fn start(&mut self, page: &str, (region, network): (&str, &str), node: u64) {
        let (name, ports) = (format!("node-{node}.{region}"), format!("{network}.{node}"));
        let mut text = replace_ports(&file(page, "advertise"), "0.0.0.0", self.machines[&ports]);
        if node > 1 {
            text = text.replace("# join_at", "join_at");
        }
        let text = self
            .with_own_ports(&text)
            .replace(&format!("\"{network}.1\""), "\"127.0.0.1\"")
            .replace("/etc/tombolo/node", &format!("certs/{name}"))
            .replace("/etc/tombolo/", "certs/")
            .replace("/var/lib/tombolo", &name);
        self.home.write(&format!("{name}.toml"), text);
        let server = self.home.command(&format!("server --config {name}.toml --shards 1"));
        let mut server = server.args(SMALL_FILES).spawn();
        server.run_until("the node has started", |it| it.output().contains("node started"));
        self.servers.push(server);
    }
}

#[test]
fn a_write_arrives_in_the_second_region_of_the_guides() {
    let [deploy, add] = ["deploy", "add-region"].map(|it| read(format!("docs/operate/{it}.md")));
    let (us, eu) = (("us", "10.0.0"), ("eu", "10.2.0"));
    let hosts = (1..=3).flat_map(|node| [us.1, eu.1].map(|network| format!("{network}.{node}")));
    let machines = hosts.map(|host| (host, server_ports())).collect();
    let mut it = Deployment { servers: Vec::new(), machines, home: Home::new() };
    let contexts = file(&deploy, "[contexts.us]") + &file(&add, "[contexts.eu]");
    it.home.write(".config/tombolo/contexts.toml", it.with_own_ports(&contexts));

    it.home.run(command(&deploy, "cert create")).succeeds();
    it.home.write("certs/cluster.key", "a secret that has enough bytes");
    (1..=3).for_each(|node| it.start(&deploy, us, node));
    it.wait_for(command(&deploy, "ctl node safe-to-stop"), |_| true);
    it.wait_for(command(&deploy, "put"), |_| true);
    let third = it.with_own_ports("10.0.0.3:7103");
    it.wait_for("ctl region list", |out| out.contains(&third));

    it.home.run(command(&add, "cert create")).succeeds();
    (1..=3).for_each(|node| it.start(&add, eu, node));
    it.wait_for(command(&add, "ctl region add"), |_| true);
    it.wait_for(command(&add, "ctl node safe-to-stop"), |_| true);
    it.wait_for(command(&add, "get"), |out| out.contains("world"));
    it.wait_for("put back home --context eu", |_| true);
    it.wait_for("get back --context us", |out| out.contains("home"));
}

#[test]
fn the_file_with_a_list_of_nodes_is_valid() {
    let home = Home::new();
    home.write("node.toml", file(&read("docs/reference/placement.md"), "[[nodes]]"));
    home.write("key", "a secret that has enough bytes");
    let check = "config check --config node.toml --set insecure=true --set cluster_key_file=key";
    home.run(check).succeeds();
}
