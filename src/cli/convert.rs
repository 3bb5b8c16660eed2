//! `corelane convert`: prints the converted documents, and checks them.

use convert::{Conversion, ConvertOptions};

use crate::node::config::load::described;
use crate::stdout::print_text;

/// Prints the documents to standard output, and everything that was not converted to standard
/// error.
///
/// # Errors
/// If the file is invalid, or a directive that changes behaviour is not converted.
pub(crate) fn run(options: &ConvertOptions) -> Result<(), String> {
    let Conversion { documents, unconverted } =
        convert::run(options).map_err(|error| error.to_string())?;
    print_text(&documents)?;
    if let Err(faults) = documents::load_text("output", &documents, 1) {
        return Err(described(&faults));
    }
    match unconverted {
        0 => Ok(()),
        count => {
            Err(format!("the documents are incomplete; directives that are not converted: {count}"))
        }
    }
}
