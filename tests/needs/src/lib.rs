//! Attributes that report a test as ignored where its server is not installed.
//!
//! Rust's test harness cannot ignore a test that has begun, so these attributes look for the server
//! while the test compiles. With `POSTGRES=required` they ignore nothing, and a missing server fails
//! the test. Put the attribute above `#[test]` or `#[tokio::test]`.

#[path = "../../../postgres/tests/support/programs.rs"]
mod programs;

use proc_macro::TokenStream;

/// Ignores the test unless Postgres is installed.
#[proc_macro_attribute]
pub fn postgres(_: TokenStream, test: TokenStream) -> TokenStream {
    ignore_without(&["initdb"], "Postgres", test)
}

/// Ignores the test unless Postgres and PgBouncer are installed.
#[proc_macro_attribute]
pub fn pgbouncer(_: TokenStream, test: TokenStream) -> TokenStream {
    ignore_without(&["initdb", "pgbouncer"], "Postgres and PgBouncer", test)
}

fn ignore_without(programs: &[&str], server: &str, test: TokenStream) -> TokenStream {
    // Makes Cargo compile the test again when one of these variables changes.
    let mut code =
        r#"const _: [Option<&str>; 2] = [option_env!("POSTGRES"), option_env!("POSTGRES_BIN")];"#
            .to_owned();
    if programs::should_ignore(programs) {
        code +=
            &format!(r#"#[ignore = "needs {server}: after installing, set POSTGRES=required"]"#);
    }
    #[allow(clippy::expect_used, reason = "the text is fixed")]
    let mut tokens: TokenStream = code.parse().expect("valid tokens");
    tokens.extend(test);
    tokens
}
