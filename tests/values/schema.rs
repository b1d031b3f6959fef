//! Schemas, and the files and commands that set what values a namespace takes.
