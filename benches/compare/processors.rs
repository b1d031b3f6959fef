//! How all processors of the machine have spent their time, from `/proc/stat`.

use anyhow::Context;

/// Clock ticks of all processors together.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ticks {
    pub(crate) all: f64,
    /// Includes waiting for a disk.
    pub(crate) idle: f64,
    /// In which the host of a virtual machine has run something else.
    pub(crate) stolen: f64,
}

impl Ticks {
    /// Since the machine has started.
    ///
    /// # Errors
    /// If the machine does not report them.
    pub(crate) fn read() -> anyhow::Result<Self> {
        let text = std::fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
        Self::parse(&text).context("/proc/stat is malformed")
    }

    /// The numbers after the eighth are parts of the first two.
    fn parse(text: &str) -> Option<Self> {
        let numbers = text.strip_prefix("cpu ")?.split_whitespace().take(8);
        let numbers: Vec<f64> = numbers.map(|it| it.parse().ok()).collect::<Option<_>>()?;
        let [_, _, _, idle, waiting, _, _, stolen] = numbers[..] else { return None };
        Some(Self { all: numbers.iter().sum(), idle: idle + waiting, stolen })
    }

    /// The idle share of the time since `earlier`.
    pub(crate) fn idle_since(self, earlier: Self) -> f64 {
        (self.idle - earlier.idle) / (self.all - earlier.all).max(1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_disk_is_idle_and_stolen_time_is_not() {
        let earlier = Ticks::parse("cpu  10 0 0 10 0 0 0 0 0 0\ncpu0 1").unwrap();
        let later = Ticks::parse("cpu  40 5 10 30 5 0 5 25 7 0\ncpu0 1").unwrap();

        assert_eq!(later, Ticks { all: 120.0, idle: 35.0, stolen: 25.0 });
        assert_eq!(later.idle_since(earlier), 0.25);
        assert_eq!(Ticks::parse("cpu  1 2 3"), None);
    }
}
