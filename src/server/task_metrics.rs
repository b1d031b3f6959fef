//! Metrics of this node's background tasks.

use std::fmt;

use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};
use tombolo_tasks::Tasks;

#[derive(Debug)]
pub(crate) struct TaskMetrics(pub(crate) Tasks);

impl Collector for TaskMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let rows = self.0.reports().into_iter().map(|it| ([it.name], it.failing.is_some()));
        let help = "1 while a step of the background task keeps failing";
        Exposition(encoder).each(["task"], rows).gauge("tombolo_task_failing", help, |&it| it)?;
        Ok(())
    }
}
