use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use super::*;
use crate::cipher::Secret;

fn masters(bytes: &[u8]) -> MasterKeys {
    let lines = String::from_iter(bytes.iter().map(|it| hex::encode([*it; 32]) + "\n"));
    MasterKeys::parse(lines.as_bytes(), "keys").unwrap()
}

fn copies(dir: &Path) -> [Vec<u8>; 2] {
    Keyring::FILES.map(|name| fs::read(dir.join(name)).unwrap())
}

fn each_bit_flipped(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (0..bytes.len() * 8).map(|bit| {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        flipped
    })
}

fn remove_unused(keyring: &Keyring, used: &[DataKeyId]) -> Vec<DataKeyId> {
    let find_used = || Ok::<_, KeyError>(BTreeSet::from_iter(used.iter().copied()));
    Vec::from_iter(keyring.remove_unused(find_used).unwrap())
}

#[test]
fn every_range_of_a_stream_equals_that_of_openssl() {
    // From `openssl enc -aes-256-ctr`, where the counter passes 32 bits.
    let expected =
        "181173bc2d5eed69d6ac3f5a3ad3ed481c0c44b495e55a09270b4ec97a92d0ae7049470ab6b7fc76";
    let (expected, cipher) =
        (hex::decode(expected).unwrap(), StreamCipher::new(&Secret::new([7; 32])));
    for start in 0..=40 {
        for end in start..=40 {
            let mut data = vec![0; end - start];
            cipher.apply(0xf_ffff_fff0 + start as u64, &mut data);
            assert_eq!(data, expected[start..end]);
        }
    }
}

#[test]
fn any_damage_of_a_small_file_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let keyring = Keyring::create(dir.path(), &masters(&[1])).unwrap();
    let file = FileKey::generate(&keyring).encrypt_file(b"secret");

    assert_eq!(FileKey::decrypt_file(&keyring, &file).unwrap(), b"secret");
    for damaged in each_bit_flipped(&file).chain((0..file.len()).map(|end| file[..end].to_vec())) {
        assert_eq!(FileKey::decrypt_file(&keyring, &damaged), Err(Damaged));
    }
}

#[test]
fn keys_are_read_as_people_save_them() {
    let (hex, base64) = ("fb".repeat(32), "+/v7".repeat(10) + "+/s=");
    let utf16 = format!("\u{feff}{hex}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin1 = [b"# M\xe4rz\r\n".as_slice(), hex.as_bytes()].concat();
    let texts = [
        format!("\u{feff}# new\r\n\r\n  {}\u{a0}# March\r\n", hex.to_uppercase()),
        format!("\"{base64}\"\n"),
        "-_v7".repeat(10) + "-_s",
    ];
    for content in texts.map(String::into_bytes).into_iter().chain([utf16, latin1, vec![0xfb; 32]])
    {
        assert_eq!(MasterKeys::parse(&content, "keys").unwrap().ids(), masters(&[0xfb]).ids());
    }
}

#[test]
fn part_of_a_key_is_rejected_and_not_shown() {
    for length in (0..64).chain([65, 128]) {
        let error = MasterKeys::parse("7".repeat(length).as_bytes(), "keys").unwrap_err();
        assert!(!error.to_string().contains('7'), "{error}");
    }
}

#[test]
fn a_wrong_key_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let keyring = Keyring::create(dir.path(), &masters(&[1])).unwrap();
    let (before, wrong) = (copies(dir.path()), masters(&[2]));

    assert!(matches!(Keyring::open(dir.path(), &wrong), Err(KeyError::Wrong { .. })));
    assert!(matches!(keyring.use_master_keys(&wrong), Err(KeyError::Wrong { .. })));
    Keyring::create(dir.path(), &wrong).unwrap_err();

    assert_eq!(copies(dir.path()), before);
}

#[test]
fn a_damaged_keyring_is_repaired_from_its_copy_and_never_blames_the_key() {
    let (dir, key) = (tempfile::tempdir().unwrap(), masters(&[1]));
    let keys = Keyring::create(dir.path(), &key).unwrap().data_keys();
    let [first, second] = Keyring::FILES.map(|name| dir.path().join(name));
    fs::write(&first, b"").unwrap();

    assert!(!Keyring::open(dir.path(), &key).unwrap().use_master_keys(&key).unwrap());

    fs::remove_file(second).unwrap();
    assert_eq!(Keyring::open(dir.path(), &key).unwrap().data_keys(), keys);
    for damaged in each_bit_flipped(&fs::read(&first).unwrap()) {
        fs::write(&first, damaged).unwrap();
        assert!(matches!(Keyring::open(dir.path(), &key), Err(KeyError::LostKeyring { .. })));
    }
}

#[test]
fn a_kill_at_any_step_of_a_change_loses_no_file() {
    let changes: [fn(&Keyring); 3] = [
        |it| assert!(it.use_master_keys(&masters(&[2, 1])).unwrap()),
        |it| assert_eq!(it.add_data_key().unwrap(), 3),
        |it| assert_eq!(remove_unused(it, &[2]), [1]),
    ];
    for (change, replaced) in changes.into_iter().flat_map(|it| [(it, 0), (it, 1), (it, 2)]) {
        let (dir, both) = (tempfile::tempdir().unwrap(), masters(&[2, 1]));
        let keyring = Keyring::create(dir.path(), &masters(&[1])).unwrap();
        keyring.add_data_key().unwrap();
        let (file, before) =
            (FileKey::generate(&keyring).encrypt_file(b"kept"), copies(dir.path()));
        change(&keyring);
        for (name, content) in Keyring::FILES.into_iter().zip(before).skip(replaced) {
            fs::write(dir.path().join(name), content).unwrap();
            fs::write(dir.path().join(format!("{name}.new")), b"TOMB").unwrap();
        }

        Keyring::open(dir.path(), &both).unwrap().use_master_keys(&both).unwrap();

        let reopened = Keyring::open(dir.path(), &masters(&[2])).unwrap();
        assert_eq!(FileKey::decrypt_file(&reopened, &file).unwrap(), b"kept");
        assert!(matches!(Keyring::open(dir.path(), &masters(&[1])), Err(KeyError::Wrong { .. })));
    }
}

#[test]
fn a_data_key_stays_while_a_file_has_it_or_is_about_to() {
    let dir = tempfile::tempdir().unwrap();
    let keyring = Keyring::create(dir.path(), &masters(&[1])).unwrap();
    let unwritten = FileKey::generate(&keyring);
    keyring.add_data_key().unwrap();

    assert!(remove_unused(&keyring, &[]).is_empty());
    let file = unwritten.encrypt_file(b"old");
    drop(unwritten);
    assert!(remove_unused(&keyring, &[1]).is_empty());
    assert_eq!(remove_unused(&keyring, &[]), [1]);

    let reopened = Keyring::open(dir.path(), &masters(&[1])).unwrap();
    assert_eq!(FileKey::decrypt_file(&reopened, &file), Err(Damaged));
}

#[test]
fn the_old_master_key_is_needed_until_both_copies_have_the_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let keyring = Keyring::create(dir.path(), &masters(&[1])).unwrap();
    fs::create_dir(dir.path().join("keyring.copy.new")).unwrap();

    keyring.use_master_keys(&masters(&[2, 1])).unwrap_err();

    assert_eq!(Keyring::needed_master_key(dir.path()).unwrap(), Some(keyring.master_key()));
}

#[test]
fn a_renewal_rewrites_small_files_and_does_not_wait_for_damaged_ones() {
    let dir = tempfile::tempdir().unwrap();
    let keyring = Keyring::create(dir.path(), &masters(&[1])).unwrap();
    let files = SmallFiles::new(dir.path(), Some(keyring.clone()));
    files.write(SmallFile::ClusterKey, b"secret").unwrap();
    fs::write(files.path(SmallFile::Events), FileKey::generate(&keyring).header()).unwrap();
    keyring.add_data_key().unwrap();
    assert!(files.key_use().unwrap().into_keys().eq([1]));

    files.renew().unwrap();

    assert!(files.key_use().unwrap().into_keys().eq([2]));
    assert_eq!(remove_unused(&keyring, &[2]), [1]);
    assert_eq!(files.read(SmallFile::ClusterKey).unwrap(), b"secret");
}

#[test]
fn a_failed_key_command_is_explained_without_its_text_or_output() {
    for (line, problem) in [
        ("echo secret; exit 3", "exit status: 3"),
        ("no-such-program secret", "not found"),
        ("/no/program secret", "cannot start /no/program"),
        ("echo secret", "line 1 is not a key"),
        ("true secret", "it has no key"),
        ("yes secret", "more than 65536 bytes"),
    ] {
        let source = KeySource::command(line.to_owned());
        let text = format!("{source:?} {}", source.read().unwrap_err());
        assert!(text.contains(problem) && !text.contains("secret"), "{text}");
    }
}

#[test]
fn a_key_command_has_a_time_limit_and_may_leave_an_agent() {
    let error = source::run("sleep 600 | cat", false, Duration::from_millis(20)).unwrap_err();
    assert_eq!(error.to_string(), "it did not end within 20ms");

    // The agent ends when the pipe is closed.
    let output =
        source::run("echo key; while echo; do sleep 1; done &", false, Duration::from_secs(60));
    assert!(output.unwrap().starts_with(b"key\n"));
}
