//! `#[test]` for a test binary whose `main` calls `lab::run_tests`.
//!
//! Import it with `#[macro_use] extern crate lab_macros;`. It then replaces Rust's own `#[test]` in all
//! modules, which the compiler would silently drop from a binary with `harness = false`.

use proc_macro::TokenStream;
use quote::quote;
use syn::punctuated::Punctuated;
use syn::{Error, Expr, ItemFn, Token, parse_macro_input};

/// Registers a test. `#[needs(…)]` below this attribute lists variants of `lab::Need`.
#[proc_macro_attribute]
pub fn test(_arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut function = parse_macro_input!(item as ItemFn);
    let needs = match take_needs(&mut function) {
        Ok(needs) => needs,
        Err(error) => return error.into_compile_error().into(),
    };

    let name = &function.sig.ident;
    let code = quote! {
        #function

        ::lab::runner::register! {
            ::lab::runner::Test {
                path: concat!(module_path!(), "::", stringify!(#name)),
                needs: &[#(::lab::Need::#needs),*],
                body: #name,
            }
        }
    };
    code.into()
}

/// Removes `#[needs(…)]` from a function, and returns its entries.
fn take_needs(function: &mut ItemFn) -> Result<Vec<Expr>, Error> {
    let mut needs = Vec::new();
    for attribute in std::mem::take(&mut function.attrs) {
        let path = attribute.path();
        if path.is_ident("ignore") || path.is_ident("should_panic") {
            return Err(Error::new_spanned(path, "the lab's runner only knows `#[needs(…)]`"));
        }

        if path.is_ident("needs") {
            let list =
                attribute.parse_args_with(Punctuated::<Expr, Token![,]>::parse_terminated)?;
            needs.extend(list);
        } else {
            function.attrs.push(attribute);
        }
    }
    Ok(needs)
}
