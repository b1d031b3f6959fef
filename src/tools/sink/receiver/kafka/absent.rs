//! Replaces `producer` in a program without the feature `kafka`.

use super::KafkaOptions;
use crate::{
    Error, Result,
    monitor::Monitor,
    position::{Position, Topic},
    receiver::{Batch, Failure},
};

pub(crate) enum Kafka {}

impl Kafka {
    pub(crate) fn new(_: KafkaOptions) -> Result<Self> {
        Err(Error::Options(
            "this program was built without Kafka, as scripts/demo does to save time; \
             build it with `scripts/build --bin tombolo`"
                .to_owned(),
        ))
    }

    pub(crate) fn options(&self) -> &KafkaOptions {
        match *self {}
    }

    pub(crate) fn resume(&mut self, _: &Position, _: &Monitor) {
        match *self {}
    }

    pub(crate) fn note_flaw(&mut self, _: &str, _: &Monitor) {
        match *self {}
    }

    pub(crate) fn topic(&self) -> Option<Topic> {
        match *self {}
    }

    pub(crate) async fn send(&mut self, _: &mut Batch<'_>, _: &Monitor) -> Result<(), Failure> {
        match *self {}
    }
}
