//! The searches of the model (`docs/internals/recovery-model.md`). `--nocapture` shows their sizes and counterexamples.

mod limits;
mod properties;
mod seeded_bugs;
