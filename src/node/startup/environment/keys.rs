//! The keyring of `HANDOVER_KEY` and `HANDOVER_SECOND_KEY`.
//!
//! [`Key::from_secret`] does not trim, so a running cluster's key may include a Secret's trailing
//! newline. A node therefore sends with the exact text, and accepts the other usual spellings.

use super::values::{BYTE_ORDER_MARK, Variables, bare, invalid};
use super::{KEY, SECOND_KEY};
use crate::key::{Key, Keyring};
use crate::node::shared::error::StartError;

pub(super) fn read(variables: Variables<'_>) -> Result<Option<Keyring>, StartError> {
    let (first, second) = (secret(variables, KEY)?, secret(variables, SECOND_KEY)?);
    let Some(first) = first else {
        let problem = format!("is not set, but {SECOND_KEY} is: set the key to send with");
        return second.map_or(Ok(None), |_| Err(invalid(KEY, problem)));
    };
    let usual = [Some(&first), second.as_ref()].into_iter().flatten().flat_map(|it| spellings(it));
    let sending = Key::derived(&first);
    let mut accepted = Vec::new();
    for key in second.iter().cloned().chain(usual).map(|text| Key::derived(&text)) {
        if key != sending && !accepted.contains(&key) {
            accepted.push(key);
        }
    }
    Ok(Some(Keyring::new(sending, accepted)))
}

fn secret(variables: Variables<'_>, name: &'static str) -> Result<Option<String>, StartError> {
    variables.parse(name, Key::from_secret)?;
    variables.exact(name)
}

fn spellings(secret: &str) -> Vec<String> {
    let secret = bare(secret);
    let forms = [
        secret.to_owned(),
        format!("\"{secret}\""),
        format!("'{secret}'"),
        format!("{BYTE_ORDER_MARK}{secret}"),
        format!(" {secret}"),
    ];
    let endings = ["", "\n", "\r\n", "\r", " "];
    forms.iter().flat_map(|form| endings.map(|ending| format!("{form}{ending}"))).collect()
}
