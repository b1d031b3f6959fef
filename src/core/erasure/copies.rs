//! The namespaces that restores have created as copies of others. An erasure follows them.

/// The label of a copy.
pub const COPY_LABEL: &str = "copy-of";

/// The value of [`COPY_LABEL`]. It has the id, because another namespace may get the name later.
pub fn label_of(original: u32) -> String {
    format!("namespace-{original}")
}

/// The copies of a namespace and their copies, among the `others` with their ids and their values of [`COPY_LABEL`].
pub fn copies_of<T>(original: u32, mut others: Vec<(u32, Option<String>, T)>) -> Vec<T> {
    let (mut originals, mut copies) = (vec![original], Vec::new());
    others.retain(|(id, ..)| *id != original);
    while let Some(original) = originals.pop() {
        let label = Some(label_of(original));
        for (id, _, copy) in others.extract_if(.., |(_, of_other, _)| *of_other == label) {
            originals.push(id);
            copies.push(copy);
        }
    }
    copies
}
