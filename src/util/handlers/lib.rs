//! The attribute for the traits of gRPC services, and for their implementations.
//!
//! It does what `async_trait` does, but without named lifetimes. Under their bounds, the compiler cannot use its cache
//! of proofs, and proves again for each handler that all types of a node are `Send`. That takes half of the time to
//! compile a crate with many handlers.

use proc_macro::TokenStream;
use quote::{ToTokens as _, format_ident};
use syn::{
    Block, FnArg, ImplItem, Item, ReturnType, Signature, Stmt, TraitItem, Type, parse_macro_input,
    parse_quote,
};

/// Makes each `async fn` return a boxed future, which may borrow only `self`.
#[proc_macro_attribute]
pub fn handlers(_: TokenStream, input: TokenStream) -> TokenStream {
    let mut item = parse_macro_input!(input as Item);
    if let Item::Trait(service) = &mut item {
        for member in &mut service.items {
            if let TraitItem::Fn(method) = member {
                box_output(&mut method.sig);
            }
        }
    } else if let Item::Impl(service) = &mut item {
        for member in &mut service.items {
            if let ImplItem::Fn(method) = member
                && let Some(output) = box_output(&mut method.sig)
            {
                method.block = boxed_body(&mut method.sig, &method.block, &output);
            }
        }
    }
    item.into_token_stream().into()
}

/// Returns the output of an `async fn`. Leaves other functions alone.
fn box_output(signature: &mut Signature) -> Option<Type> {
    signature.asyncness.take()?;
    let output: Type = match &signature.output {
        ReturnType::Type(_, output) => Type::clone(output),
        ReturnType::Default => parse_quote!(()),
    };
    signature.output =
        parse_quote!(-> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + '_>>);
    Some(output)
}

fn boxed_body(signature: &mut Signature, body: &Block, output: &Type) -> Block {
    // As in an `async fn`, the future owns all arguments until it ends, even unused ones.
    let mut bindings: Vec<Stmt> = Vec::new();
    for (index, input) in signature.inputs.iter_mut().enumerate() {
        if let FnArg::Typed(argument) = input {
            let name = format_ident!("__argument{index}");
            let pattern = std::mem::replace(&mut *argument.pat, parse_quote!(#name));
            bindings
                .extend([parse_quote!(let #name = #name;), parse_quote!(let #pattern = #name;)]);
        }
    }
    let statements = &body.stmts;
    parse_quote!({
        Box::pin(async move {
            // An async block cannot state its type, so its first `return` does.
            if let Some(output) = None::<#output> {
                return output;
            }
            #(#bindings)*
            #(#statements)*
        })
    })
}
