//! The parameters that other tools add to a shared `DATABASE_URL`.

use super::url::Parameters;
use crate::Error;

/// Parameters for another tool's pool, statement cache or default schema. None protects a connection.
/// Unknown parameters are still refused, because a misspelled `sslmode` must not be ignored.
const IGNORED: [&str; 23] = [
    // sqlx
    "statement-cache-capacity",
    // Prisma
    "schema",
    "connection_limit",
    "pool_timeout",
    "socket_timeout",
    "statement_cache_size",
    "max_connection_lifetime",
    "max_idle_connection_lifetime",
    "single_use_connections",
    // Supabase
    "supa",
    "workaround",
    "pool_mode",
    // node-postgres
    "uselibpqcompat",
    // pgx
    "default_query_exec_mode",
    "statement_cache_capacity",
    "pool_max_conns",
    "pool_min_conns",
    "pool_max_conn_lifetime",
    "pool_max_conn_idle_time",
    // Rails
    "pool",
    "prepared_statements",
    // JDBC
    "currentSchema",
    "prepareThreshold",
];

/// The spellings of sqlx, and those of libpq.
const ALIASES: [(&str, &str); 5] = [
    ("ssl-mode", "sslmode"),
    ("ssl-root-cert", "sslrootcert"),
    ("ssl-ca", "sslrootcert"),
    ("ssl-cert", "sslcert"),
    ("ssl-key", "sslkey"),
];

/// Rewrites other tools' parameters as those of libpq.
pub(super) fn to_libpq(parameters: &mut Parameters) -> Result<(), Error> {
    parameters.retain(|key, _| !IGNORED.contains(&key.as_str()));
    for (theirs, ours) in ALIASES {
        if let Some(value) = parameters.remove(theirs)
            && *parameters.entry(ours.to_owned()).or_insert_with(|| value.clone()) != value
        {
            return Err(Error::settings(format!("{theirs} and {ours} differ: remove one")));
        }
    }
    if let Some(mode) = parameters.get_mut("sslmode") {
        // sqlx ignores the case, and node-postgres has a name of its own for `require`.
        *mode = mode.to_ascii_lowercase().replace("no-verify", "require");
    }
    translate_prisma_tls(parameters)?;
    translate_sqlx_options(parameters);
    Ok(())
}

fn translate_prisma_tls(parameters: &mut Parameters) -> Result<(), Error> {
    if parameters.contains_key("sslidentity") {
        return Err(Error::settings(
            "sslidentity is not supported: convert the file with `openssl pkcs12 -nodes`, and name the result as sslcert and sslkey",
        ));
    }
    match parameters.remove("sslaccept").as_deref() {
        None => {}
        Some("strict") => {
            if parameters.get("sslmode").is_none_or(|mode| mode != "disable") {
                parameters.insert("sslmode".to_owned(), "verify-full".to_owned());
            }
        }
        // Without a key, `sslcert` is the server's authority, which is not to be checked.
        Some("accept_invalid_certs") => {
            if !parameters.contains_key("sslkey") {
                parameters.remove("sslcert");
            }
        }
        Some(other) => {
            return Err(Error::settings(format!(
                "sslaccept={other} is unknown: choose strict or accept_invalid_certs"
            )));
        }
    }
    Ok(())
}

/// sqlx reads `+` as a space, and writes a server's setting as `options[NAME]=VALUE`.
fn translate_sqlx_options(parameters: &mut Parameters) {
    let given = parameters.remove("options").map(|given| match given.starts_with("-c+") {
        true => given.replace('+', " "),
        false => given,
    });
    let mut options = Vec::from_iter(given);
    parameters.retain(|key, value| {
        let name = key.strip_prefix("options[").and_then(|rest| rest.strip_suffix(']'));
        let value = value.replace('\\', r"\\").replace([' ', '+'], r"\ ");
        options.extend(name.map(|name| format!("-c {name}={value}")));
        name.is_none()
    });
    if !options.is_empty() {
        parameters.insert("options".to_owned(), options.join(" "));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::url::parse;
    use super::*;

    fn translated(query: &str) -> Result<Parameters, Error> {
        let mut parameters = parse(&format!("postgres://?{query}")).unwrap();
        to_libpq(&mut parameters).map(|()| parameters)
    }

    #[test]
    fn parameters_of_other_tools_keep_their_protection() {
        for (query, expected) in [
            ("schema=public&connection_limit=1&pgbouncer=true", "pgbouncer=true"),
            ("sslmode=require&supa=base-pooler.x", "sslmode=require"),
            ("statement-cache-capacity=0&ssl-mode=VERIFY-CA", "sslmode=verify-ca"),
            ("ssl-ca=a&ssl-cert=b&ssl-key=c&sslkey=c", "sslrootcert=a sslcert=b sslkey=c"),
            ("sslmode=require&sslaccept=strict", "sslmode=verify-full"),
            ("sslmode=disable&sslaccept=strict", "sslmode=disable"),
            ("sslaccept=accept_invalid_certs&sslcert=a", ""),
            ("options=-c+a%3D1&options[b]=2+3", r"options='-c a=1 -c b=2\\ 3'"),
            ("options=-c%20TimeZone%3DUTC+1", "options='-c TimeZone=UTC+1'"),
            ("sslmod=require", "sslmod=require"),
        ] {
            assert_eq!(translated(query).unwrap(), parse(expected).unwrap(), "{query}");
        }
        for (query, cause) in [
            ("sslmode=disable&ssl-mode=require", "differ"),
            ("sslaccept=strikt", "unknown"),
            ("sslidentity=client.p12", "openssl pkcs12"),
        ] {
            assert!(translated(query).unwrap_err().to_string().contains(cause), "{query}");
        }
    }
}
