//! Embeds the files again when one is added or removed, which the compiler does not notice.

fn main() {
    println!("cargo::rerun-if-changed=console");
    println!("cargo::rerun-if-changed=../../docs/operate/runbooks");
}
