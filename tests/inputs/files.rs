//! Encodings, line ends and limits of the files with settings, tokens and certificates.

use std::fmt::Write as _;

use tombolo_testing::{Home, free_address, program, server_ports};

/// A text in the ways in which editors save it.
fn variants(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        windows.into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        format!("\n \n{text}\n\n").into_bytes(),
    ]
}

#[test]
fn a_configuration_is_the_same_however_it_is_saved() {
    let home = Home::new();
    let text = home.run("config example").succeeds() + "\n# Zoë\n";
    home.write("t.toml", &text);
    let expected = home.run("config show -c t.toml").succeeds();
    for variant in variants(&text) {
        home.write("t.toml", variant);
        assert_eq!(home.run("config show -c t.toml").succeeds(), expected);
    }
}

#[test]
fn contexts_tokens_sessions_and_certificates_are_the_same_however_they_are_saved() {
    let (home, address) = (Home::new(), server_ports().to_string());
    home.run("cert create --cluster shop --region us:1 --user admin").succeeds();
    home.run("cert create --out other --cluster other --user admin").succeeds();
    let resave = |name: &str, variant: usize| {
        let copy = format!("saved/{}", name.replace('/', "-"));
        home.write(&copy, &variants(&home.read(name))[variant]);
        copy
    };
    let [ca, cert, key] =
        ["certs/ca.crt", "certs/node-1.us.crt", "certs/node-1.us.key"].map(|it| resave(it, 0));
    let tls = format!("--set tls.ca={ca} --set tls.cert={cert} --set tls.key={key}");
    let _server =
        home.server(&address, &format!("--shards 1 {tls} --set access.admins=[\"admin\"]"));
    let connection = format!("-e HTTPS://{address}/ --server-name us.shop.tombolo.internal");
    let admin = "--cert certs/admin.user.crt --key certs/admin.user.key --timeout 60s";
    let run = |line: &str| home.run(&format!("{line} {connection} --ca certs/ca.crt {admin}"));
    run("ctl access role create reader READ:default").succeeds();
    run("ctl access user create app --role reader").succeeds();
    home.write("token", run("ctl access token create app -o raw").succeeds());
    run("put k v --session-file session").succeeds();

    let contexts = format!(
        "current = \"us\"\n[contexts.us]\nendpoints = [\"https://{address}\"]\n\
         server_name = \"us.shop.tombolo.internal\"\nca = \"~/saved/certs-ca.crt\"\n\
         token_file = \"~/saved/token\"\n"
    );
    for (variant, contexts) in variants(&contexts).into_iter().enumerate() {
        home.write(".config/tombolo/contexts.toml", contexts);
        for name in ["certs/ca.crt", "token", "session"] {
            resave(name, variant);
        }
        let value = home.run("get k --session-file saved/session --timeout 60s").succeeds();
        assert_eq!(value.trim_end(), "v");
    }
    // Two files with marks that were concatenated, and a comment in Latin-1.
    let bundle =
        format!("\u{feff}{}\u{feff}{}", home.read("other/ca.crt"), home.read("certs/ca.crt"));
    home.write("bundle", [bundle.as_bytes(), b"# Zo\xeb\n"].concat());
    home.run(&format!("get k {connection} --ca=~/bundle {admin}")).succeeds();
}

#[test]
fn an_endless_file_is_refused_with_its_limit_and_little_memory() {
    let home = Home::new();
    let get = format!("get k -e {}", free_address());
    let tls = "--set tls.ca=/dev/zero --set tls.cert=/dev/zero --set tls.key=/dev/zero";
    for (line, limit) in [
        ("config check -c /dev/zero".to_owned(), "4.0 MiB"),
        ("server -c /dev/zero".to_owned(), "4.0 MiB"),
        (format!("config check {tls}"), "4.0 MiB"),
        ("get k".to_owned(), "4.0 MiB"),
        (format!("{get} --ca /dev/zero"), "4.0 MiB"),
        (format!("{get} --session-file /dev/zero"), "4.0 MiB"),
        (format!("{get} --token-file /dev/zero"), "64.0 KiB"),
    ] {
        let script = format!("ulimit -v 1500000; exec \"$0\" {line}");
        let shell = home.command_of("sh").args(["-c", &script]).arg(program());
        let variables = [("TOMBOLO_CONTEXTS_FILE", "/dev/zero"), ("TOKIO_WORKER_THREADS", "2")];
        shell.envs(&variables).run().fails(2, &format!("larger than the limit of {limit}"));
    }
}

#[test]
fn many_unknown_keys_are_counted() {
    let home = Home::new();
    let (mut lines, mut line) =
        ("data_dir = 'd'\n".to_owned(), "data_dir = 'd'\nraft = {".to_owned());
    for number in 0..50_000 {
        writeln!(lines, "key{number} = 'é'").unwrap();
        write!(line, "key{number} = 'é',").unwrap();
    }
    for (text, second) in [(lines, "t.toml:3:1: key1"), (line + "}", "t.toml:2:20: raft.key1")] {
        home.write("t.toml", text);
        let error = home.run("config check -c t.toml").fails(2, second);
        assert!(error.ends_with("\nand 49900 more problems\n"), "{error}");
    }
}

#[test]
fn errors_show_escape_sequences_and_line_ends_as_text() {
    let home = Home::new();
    home.write("t.toml", "data_dir = 'd'\n\"a\\u001b[2J\\nb\" = 1\n");
    home.write(".config/tombolo/contexts.toml", "\"a\\u001b[2J\\nb\" = 'tbl1_secret'\n");
    for line in [
        "config check -c t.toml",
        "config check -c a\x1b[2J\nb",
        "config check --set a\x1b[2J\nb=1",
        "config check --shards a\x1b[2J\nb",
        "server --set cluster_key_file=a\x1b[2J\nb",
        "demo --regions a\x1b[2J\nb",
        "get k",
    ] {
        let error = home.run(line).fails(2, "a\\x1b[2J\\nb");
        assert!(!error.contains('\x1b') && !error.contains("secret"), "{error}");
    }
}

#[test]
fn a_character_that_only_looks_like_a_space_or_a_quote_is_named() {
    let home = Home::new();
    for (text, hint) in [
        ("a = 1\nb =\u{a0}\"c\"\n", "U+00A0: replace it with a plain space"),
        ("b = \u{201c}c\u{201d}", "U+201C: replace it with a plain quote"),
    ] {
        home.write("t.toml", text);
        home.run("config check -c t.toml").fails(2, hint);
        home.run_with("get k", "TOMBOLO_CONTEXTS_FILE", "t.toml").fails(2, hint);
    }
}
