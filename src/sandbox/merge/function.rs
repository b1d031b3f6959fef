//! Compiles a module, and calls it within the limits.

use wasmi::{
    CompilationMode, Config, EnforcedLimits, Engine, ExternType, Instance, Module, Store,
    StoreLimits, StoreLimitsBuilder, ValType,
};

use crate::{
    FUEL_MAX, MEMORY_BYTES_MAX, MODULE_BYTES_MAX, TEXT_BYTES_MAX,
    abi::{self, Input, Output, Parameters},
    error::{InvalidModule, MergeError, quote},
};

/// The start of every module in the binary format.
const MAGIC: &[u8] = b"\0asm";
const TABLES_MAX: usize = 4;
const TABLE_ELEMENTS_MAX: usize = 10_000;
const CALL_DEPTH_MAX: usize = 1000;
const STACK_BYTES_MAX: usize = 1 << 20;
const PAGE_BYTES: u64 = 64 << 10;

/// A compiled merge function.
#[derive(Debug)]
pub struct Function {
    /// Has an engine of its own, because an engine never frees compiled code.
    module: Module,
}

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub result: Result<Output, MergeError>,
    /// The fuel that it has used; the same on every machine.
    pub fuel: u64,
}

impl Function {
    /// Compiles a module in the binary or the text format, and creates an instance to try it.
    ///
    /// # Errors
    /// If the module is too large or invalid, has imports, lacks an export, or cannot start within
    /// the limits.
    pub fn compile(source: &[u8]) -> Result<Self, InvalidModule> {
        if MODULE_BYTES_MAX < source.len() {
            let (bytes, limit) = (source.len(), MODULE_BYTES_MAX >> 10);
            return Err(InvalidModule(format!(
                "the module has {bytes} bytes; the limit is {limit} KiB"
            )));
        }
        let text = (!source.starts_with(MAGIC)).then(|| text_of(source)).transpose()?;
        let source = text.as_ref().map_or(source, String::as_bytes);
        let module = Module::new(&Engine::new(&config()), source);
        let function = Self { module: module.map_err(|it| InvalidModule::of_compiler(&it))? };
        function.check_interface().map_err(InvalidModule)?;
        if let Err(error) = function.instantiate(&mut function.store()) {
            let cause = match error.as_trap_code() {
                Some(_) => MergeError::from(error).to_string(),
                None => quote(&error.to_string()),
            };
            return Err(InvalidModule(format!("the module cannot start: {cause}")));
        }
        Ok(function)
    }

    /// Merges the values of a key in a fresh instance.
    pub fn call(&self, key: &[u8], inputs: &[Input]) -> Call {
        let mut store = self.store();
        let result = self.call_in(&mut store, key, inputs);
        let left = store.get_fuel().ok().filter(|_| result != Err(MergeError::OutOfFuel));
        Call { result, fuel: FUEL_MAX - left.unwrap_or(0) }
    }

    fn call_in(
        &self,
        store: &mut Store<StoreLimits>,
        key: &[u8],
        inputs: &[Input],
    ) -> Result<Output, MergeError> {
        let instance = self.instantiate(store)?;
        let memory = instance.get_memory(&*store, "memory").ok_or(MergeError::NoRoom)?;
        let alloc = instance.get_typed_func::<u32, u32>(&*store, "alloc")?;
        let merge = instance.get_typed_func::<Parameters, i64>(&*store, "merge")?;
        let room = u32::try_from(abi::room_for(key, inputs)).map_err(|_| MergeError::NoRoom)?;
        let address = alloc.call(&mut *store, room)?;
        let parameters = abi::write(memory.data_mut(&mut *store), address, key, inputs);
        let returned = merge.call(&mut *store, parameters.ok_or(MergeError::NoRoom)?)?;
        abi::read(memory.data(&*store), returned)
    }

    fn store(&self) -> Store<StoreLimits> {
        let limits = StoreLimitsBuilder::new()
            .memory_size(MEMORY_BYTES_MAX)
            .tables(TABLES_MAX)
            .table_elements(TABLE_ELEMENTS_MAX)
            .trap_on_grow_failure(true);
        let mut store = Store::new(self.module.engine(), limits.build());
        store.limiter(|limits| limits);
        store
    }

    /// Also runs the start function.
    fn instantiate(&self, store: &mut Store<StoreLimits>) -> Result<Instance, wasmi::Error> {
        store.set_fuel(FUEL_MAX)?;
        Instance::new(store, &self.module, &[])
    }

    fn check_interface(&self) -> Result<(), String> {
        use ValType::{I32, I64};
        if let Some(import) = self.module.imports().next() {
            let name = quote(&format!("{}.{}", import.module(), import.name()));
            return Err(format!(
                "the module imports `{name}`, but a merge function has no imports"
            ));
        }
        let Some(ExternType::Memory(memory)) = self.module.get_export("memory") else {
            return Err("the module must export its memory as `memory`".to_owned());
        };
        if MEMORY_BYTES_MAX as u64 / PAGE_BYTES < memory.minimum() {
            let limit = MEMORY_BYTES_MAX >> 20;
            return Err(format!(
                "the module begins with more than {limit} MiB of memory, the limit"
            ));
        }
        let functions: [(&str, &[ValType], ValType, &str); 2] = [
            ("alloc", &[I32], I32, "(i32) -> i32"),
            ("merge", &[I32; 4], I64, "(i32, i32, i32, i32) -> i64"),
        ];
        for (name, parameters, result, signature) in functions {
            match self.module.get_export(name) {
                Some(ExternType::Func(it))
                    if it.params() == parameters && it.results() == [result] => {}
                _ => {
                    return Err(format!("the module must export the function `{name}{signature}`"));
                }
            }
        }
        Ok(())
    }
}

/// Decodes a module in the text format, however an editor has saved it.
fn text_of(source: &[u8]) -> Result<String, InvalidModule> {
    let text = tombolo_text::decode(source)
        .map_err(|error| InvalidModule(format!("not a binary WebAssembly module, and {error}")))?;
    if !text.trim_start().starts_with(['(', ';']) {
        let problem = "not a WebAssembly module in the binary or the text format";
        return Err(InvalidModule(format!("{problem}; compile source code first")));
    }
    if TEXT_BYTES_MAX < text.len() {
        let (bytes, limit) = (text.len(), TEXT_BYTES_MAX >> 10);
        return Err(InvalidModule(format!(
            "the module has {bytes} bytes; the limit for the text format is {limit} KiB, so convert \
             it to the binary format"
        )));
    }
    Ok(text)
}

fn config() -> Config {
    let mut config = Config::default();
    config
        .consume_fuel(true)
        // Otherwise the first call would pay fuel for the translation, and find its errors.
        .compilation_mode(CompilationMode::Eager)
        .enforced_limits(EnforcedLimits::strict())
        .ignore_custom_sections(true)
        .wasm_multi_memory(false)
        // Each branch would copy many values, so that a module could compile to 400 times its size.
        .wasm_multi_value(false)
        .set_max_recursion_depth(CALL_DEPTH_MAX)
        .set_max_stack_height(STACK_BYTES_MAX);
    config
}
