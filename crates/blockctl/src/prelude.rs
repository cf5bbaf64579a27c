//! The names that most command handlers need: the global options, the client, errors and formatting.

pub(crate) use crate::change::Change;
pub(crate) use crate::context::{Context, read_line};
pub(crate) use crate::error::{ErrorCode, Failure, Result, empty_if_denied, exit};
pub(crate) use crate::output::{
    Format, Output, ago, approximate_duration, count, details, drive_id, exact_size, format_date,
    labels_text, lasting, list, localize, now_ms, table, text_if,
};
pub(crate) use crate::values;
pub(crate) use client::control::{Control, Rpc, request_id};
pub(crate) use grpc::v1;
pub(crate) use proto::text::{format_duration, format_size};
pub(crate) use schema::json;
pub(crate) use serde_json::{Value, json};
pub(crate) use std::path::{Path, PathBuf};
pub(crate) use std::time::{Duration, Instant};
