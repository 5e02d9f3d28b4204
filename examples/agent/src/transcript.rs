//! The state of a conversation. Each method that changes it returns the event for its readers.

use serde::{Deserialize, Serialize};

use crate::model::{Message, Role};

/// A conversation ends at so many turns. A turn has 8,000 bytes at most, so a snapshot stays under
/// the 16 MiB of a message.
pub const MAX_TURNS: usize = 2000;
/// The model is shown so many of the last turns.
const WINDOW: usize = 6;

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct Transcript {
    turns: Vec<Turn>,
    /// The last turn is an answer that the model has not finished.
    open: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Turn {
    pub role: Role,
    pub text: String,
}

/// The event that a conversation emits.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Add a turn.
    Turn(Turn),
    /// Add text to the last turn.
    Append(String),
}

impl Transcript {
    /// Adds a message of the user, which ends an answer that is under way.
    pub fn say(&mut self, text: &str) -> Change {
        self.open = false;
        self.push(Role::User, text)
    }

    /// Adds a token to the answer that is under way, or begins an answer with it.
    pub fn write(&mut self, token: &str) -> Change {
        let was_open = std::mem::replace(&mut self.open, true);
        match self.turns.last_mut() {
            Some(turn) if was_open => {
                turn.text.push_str(token);
                Change::Append(token.to_owned())
            }
            _ => self.push(Role::Assistant, token),
        }
    }

    pub fn end_answer(&mut self) -> Change {
        let change = self.write(""); // an empty answer counts too, or the model would be asked for ever
        self.open = false;
        change
    }

    pub fn turns(&self) -> &[Turn] {
        &self.turns
    }

    pub fn awaits_answer(&self) -> bool {
        self.open || self.turns.last().is_some_and(|turn| turn.role == Role::User)
    }

    /// How many answers have ended.
    pub fn answers(&self) -> u64 {
        let begun = self.turns.iter().filter(|turn| turn.role == Role::Assistant).count();
        (begun as u64).saturating_sub(self.open.into())
    }

    pub fn is_full(&self) -> bool {
        self.turns.len() >= MAX_TURNS
    }

    /// The goal and the last turns. A nudge stands before each answer that the user did not ask
    /// for, since models expect the roles to alternate.
    pub fn prompt(&self, goal: &str) -> Vec<Message> {
        let task = format!("Work on this goal step by step, in a few sentences each time: {goal}");
        let nudge = || Message::new(Role::User, "Go on with the next step.");
        let mut prompt = vec![Message::new(Role::System, task)];
        let mut last = Role::System;
        for turn in &self.turns[self.turns.len().saturating_sub(WINDOW)..] {
            if turn.role == Role::Assistant && last != Role::User {
                prompt.push(nudge());
            }
            prompt.push(Message::new(turn.role, &turn.text));
            last = turn.role;
        }
        if !self.awaits_answer() {
            prompt.push(nudge());
        }
        prompt
    }

    fn push(&mut self, role: Role, text: &str) -> Change {
        let turn = Turn { role, text: text.to_owned() };
        self.turns.push(turn.clone());
        Change::Turn(turn)
    }
}
