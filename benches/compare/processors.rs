//! How all processors of the machine have spent their time, from `/proc/stat`.

use anyhow::Context;

/// A run with a larger share of stolen time measures the host's other guests, and does not slow down all sides alike.
const STOLEN_MAX: f64 = 0.05;
const ATTEMPTS_MAX: u32 = 3;

/// Repeats a measurement until the machine has had its processors. `stolen` returns the share that it has lacked.
///
/// # Errors
/// If it has lacked them in each attempt.
pub(crate) async fn undisturbed<T, F: Future<Output = anyhow::Result<T>>>(
    measure: impl Fn() -> F,
    stolen: impl Fn(&T) -> f64,
) -> anyhow::Result<T> {
    for _ in 0..ATTEMPTS_MAX {
        let result = measure().await?;
        if stolen(&result) <= STOLEN_MAX {
            return Ok(result);
        }
        let percent = 100.0 * stolen(&result);
        crate::progress::note(&format!(
            "a run is refused: {percent:.0} % of the CPU time was stolen"
        ));
    }
    anyhow::bail!(
        "the host of this virtual machine has stolen more than 5 % of the CPU time in each attempt"
    )
}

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

    /// The stolen share of the time since `earlier`.
    pub(crate) fn stolen_since(self, earlier: Self) -> f64 {
        (self.stolen - earlier.stolen) / (self.all - earlier.all).max(1.0)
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
        assert_eq!(later.stolen_since(earlier), 0.25);
        assert_eq!(Ticks::parse("cpu  1 2 3"), None);
    }

    #[tokio::test]
    async fn a_run_with_much_stolen_time_is_repeated_and_then_refused() {
        for (shares, expected) in [([0.2, 0.04, 0.0], Some(0.04)), ([0.2, 0.1, 0.06], None)] {
            let shares = std::cell::RefCell::new(shares.into_iter());
            let measure = || std::future::ready(Ok(shares.borrow_mut().next().unwrap()));
            assert_eq!(undisturbed(measure, |share| *share).await.ok(), expected);
        }
    }
}
