//! The id that a server without a configuration gives its cluster.

const PREFIX: &str = "tombolo-";

/// The id for a random number.
pub fn generate(random: u32) -> String {
    format!("{PREFIX}{random:08x}")
}

/// Whether an id has the form of [`generate`], so that nobody has chosen it.
pub fn is_generated(id: &str) -> bool {
    let number = id.strip_prefix(PREFIX).and_then(|digits| u32::from_str_radix(digits, 16).ok());
    number.is_some_and(|number| generate(number) == id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chosen_id_with_the_same_prefix_is_not_generated() {
        assert!(is_generated(&generate(7)) && is_generated("tombolo-3f945c9c"));
        for id in ["tombolo-prod", "tombolo-", "tombolo-dc1", "tombolo-3F945C9C", "3f945c9c"] {
            assert!(!is_generated(id), "{id}");
        }
    }
}
