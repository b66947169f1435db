//! Checks whether row-level security hides rows from the connection's role.
//!
//! A hidden row looks like no row, so the policies themselves are examined. `SET row_security = off` would be simpler,
//! but it also refuses a role whose policy shows every row.

use tokio_postgres::types::Type;

use crate::database::Connection;
use crate::error::Error;
use crate::table::Table;

/// Commands, by their letters in `pg_policy`.
pub type Commands = &'static [&'static str];

pub const READ: Commands = &["r"];
pub const READ_AND_CHANGE: Commands = &["r", "w", "d"];

/// Matches a condition such as `tenant = current_setting('app.tenant', true)::uuid` as the server prints it, and captures
/// the setting. While that is unset, the condition holds for no row.
const EQUALS_SETTING: &str = r#"^\(\(?[\w"]+(?:\)::\w+)? = \(?(?:NULLIF\()?current_setting\('([\w.]+)'::text, true\)(?:, ''::text\))?(?:\)::\w+)?\)$"#;

/// A policy that applies to the role.
struct Policy {
    /// A letter, or `*` for all commands.
    command: String,
    is_permissive: bool,
    /// Its SQL, or `None` if it depends on the row.
    condition: Option<String>,
}

/// Fails if one of `commands` reaches no row. Returns a warning if the policies choose by the row's values, which is
/// right for a relay that serves one tenant.
pub async fn check(
    connection: &Connection,
    table: &Table,
    commands: Commands,
) -> Result<Option<String>, Error> {
    let name = table.quoted();
    let arguments = [(&name as _, Type::TEXT)];
    let sql = "SELECT quote_ident(current_user) WHERE row_security_active($1::regclass)";
    let roles = connection.query(sql, &arguments, |row| row.try_get::<_, String>(0));
    let Some(role) = roles.await?.pop() else {
        return Ok(None);
    };
    // The role 0 is PUBLIC. In the stored tree of an expression, a VAR node refers to a column.
    let sql = "SELECT polcmd::text, polpermissive,
                 CASE WHEN strpos(polqual::text, '{VAR ') = 0 THEN printed
                      WHEN printed ~ $2 AND current_setting(substring(printed, $2), true) IS NULL THEN 'false' END
               FROM pg_policy, pg_get_expr(polqual, polrelid) AS printed
               WHERE polrelid = $1::regclass AND polqual IS NOT NULL AND EXISTS (
                 SELECT FROM unnest(polroles) AS member WHERE CASE member WHEN 0 THEN true ELSE pg_has_role(member, 'USAGE') END
               )";
    let arguments = [(&name as _, Type::TEXT), (&EQUALS_SETTING as _, Type::TEXT)];
    let policies = connection.query(sql, &arguments, |row| {
        Ok(Policy {
            command: row.try_get(0)?,
            is_permissive: row.try_get(1)?,
            condition: row.try_get(2)?,
        })
    });
    let policies = policies.await?;
    let conditions: Vec<_> = commands.iter().map(|command| condition(&policies, command)).collect();
    let sql = format!("SELECT {}", conditions.join(" AND "));
    let verdict = connection.query(&sql, &[], |row| row.try_get::<_, Option<bool>>(0));
    let table = name.to_owned();
    let error = Error::RowSecurity { table, role };
    match verdict.await?.pop().flatten() {
        Some(true) => Ok(None),
        Some(false) => Err(error),
        None => Ok(Some(format!("{error}, unless it is meant to serve only some rows"))),
    }
}

/// Returns the SQL condition that `command` reaches a row: one permissive policy and all restrictive ones hold. It is null
/// if that depends on the row.
fn condition(policies: &[Policy], command: &str) -> String {
    let mut any = "false".to_owned();
    let mut all = "true".to_owned();
    for policy in policies {
        let sql = match &policy.condition {
            Some(sql) => format!("({sql}) IS TRUE"),
            None => "NULL".to_owned(),
        };
        match (policy.command == "*" || policy.command == command, policy.is_permissive) {
            (true, true) => any += &format!(" OR ({sql})"),
            (true, false) => all += &format!(" AND ({sql})"),
            (false, _) => {}
        }
    }
    format!("({any}) AND {all}")
}
