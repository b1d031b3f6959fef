//! Delivers changes and conflicts to Kafka or a webhook.
