//! A statement with its parameters, which are either bound or written into its text.
//!
//! Behind a transaction pooler, each transaction is one message with its values in the text, so a slow or paused client
//! keeps no row locked.

use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;
use sqlx::{Arguments, Encode, Postgres, Type, TypeInfo, postgres::PgArguments};

/// One statement. In its text, every `$` before a digit begins a placeholder.
pub(crate) struct Query<'a> {
    pub(super) sql: Arc<str>,
    parameters: Vec<Box<dyn Parameter<'a> + 'a>>,
}

impl<'a> Query<'a> {
    pub(crate) fn new(sql: impl Into<Arc<str>>) -> Self {
        Self {
            sql: sql.into(),
            parameters: Vec::new(),
        }
    }

    /// Sets the value of the next placeholder.
    pub(crate) fn bind(mut self, value: impl Parameter<'a> + 'a) -> Self {
        self.parameters.push(Box::new(value));
        self
    }

    /// Returns the parameters for a prepared statement.
    pub(super) fn arguments(&self) -> Result<PgArguments, sqlx::Error> {
        let mut arguments = PgArguments::default();
        for parameter in &self.parameters {
            parameter.add_to(&mut arguments)?;
        }
        Ok(arguments)
    }

    /// Returns the text with a constant in place of each placeholder.
    pub(super) fn with_constants(&self) -> Result<String, sqlx::Error> {
        let mut parts = self.sql.split('$');
        let mut sql = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
            match part[..part.len() - rest.len()].parse::<usize>() {
                Ok(number) => {
                    let parameter = self.parameters.get(number.wrapping_sub(1));
                    let missing = || sqlx::Error::Encode("a placeholder has no value".into());
                    sql += &parameter.ok_or_else(missing)?.constant()?;
                }
                Err(_) => sql.push('$'),
            }
            sql += rest;
        }
        Ok(sql)
    }
}

/// A scalar or an array of scalars.
pub(crate) trait Parameter<'a>: Send + Sync {
    fn add_to(&self, arguments: &mut PgArguments) -> Result<(), sqlx::Error>;
    fn constant(&self) -> Result<String, sqlx::Error>;
}

impl<'a, T> Parameter<'a> for T
where
    T: Encode<'a, Postgres> + Type<Postgres> + Serialize + Send + Sync,
{
    fn add_to(&self, arguments: &mut PgArguments) -> Result<(), sqlx::Error> {
        Arguments::add(arguments, self).map_err(sqlx::Error::Encode)
    }

    fn constant(&self) -> Result<String, sqlx::Error> {
        let value = serde_json::to_value(self).map_err(|it| sqlx::Error::Encode(it.into()))?;
        let kind = T::type_info();
        Ok(format!("CAST({} AS {})", literal(&value), kind.name()))
    }
}

/// Formats a SQL literal. An escape string means the same with any `standard_conforming_strings` and `backslash_quote`,
/// and the driver sets the encoding to UTF-8.
/// <https://www.postgresql.org/docs/current/sql-syntax-lexical.html#SQL-SYNTAX-STRINGS-ESCAPE>
fn literal(value: &Value) -> String {
    let quoted = |text: &str| {
        let text = text.replace('\\', r"\\").replace('\'', "''");
        // A NUL byte would truncate the message. The server rejects the escaped form, just like a bound NUL.
        format!("E'{}'", text.replace('\0', r"\000"))
    };
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(literal).collect();
            format!("ARRAY[{}]", items.join(","))
        }
        Value::String(text) => quoted(text),
        other => quoted(&other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_constants_escapes_values() {
        let query = Query::new("SELECT $2, $1, $2")
            .bind("it's \\ $2\0")
            .bind(vec![Some(-1_i64), None]);
        let numbers = "CAST(ARRAY[E'-1',NULL] AS INT8[])";
        assert_eq!(
            query.with_constants().unwrap(),
            format!(r"SELECT {numbers}, CAST(E'it''s \\ $2\000' AS TEXT), {numbers}")
        );
        assert!(Query::new("SELECT $1").with_constants().is_err());
    }
}
