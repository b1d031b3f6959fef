// Describe prints the public interface of the package in the current directory, for the comparison with releases.
// Each line is a fact on which a program may rely, so an addition only adds lines.
//
// It needs only the standard library, because the tests also run without a module proxy.
package main

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"log"
	"os"
	"os/exec"
	"strings"
)

func main() {
	pkg, err := importer.ForCompiler(token.NewFileSet(), "gc", compile).Import("tombolo.example/tombolo")
	if err != nil {
		log.Fatal(err)
	}
	for _, name := range pkg.Scope().Names() {
		if !token.IsExported(name) {
			continue
		}
		switch object := pkg.Scope().Lookup(name).(type) {
		case *types.TypeName:
			describeType(object)
		case *types.Const:
			fmt.Println("const", name, show(object.Type()), "=", object.Val())
		case *types.Var:
			fmt.Println("var", name, show(object.Type()))
		default:
			fmt.Println(name, show(object.Type()))
		}
	}
}

// compile returns the compiler's description of a package.
func compile(path string) (io.ReadCloser, error) {
	list := exec.Command("go", "list", "-export", "-f", "{{.Export}}", path)
	list.Stderr = os.Stderr
	file, err := list.Output()
	if err != nil {
		return nil, err
	}
	return os.Open(strings.TrimSpace(string(file)))
}

func describeType(object *types.TypeName) {
	name, declared := object.Name(), object.Type()
	if object.IsAlias() {
		fmt.Println("type", name, "=", show(types.Unalias(declared)))
		return
	}
	if fields, ok := declared.Underlying().(*types.Struct); ok {
		fmt.Println("type", name, "struct")
		for i := range fields.NumFields() {
			if field := fields.Field(i); field.Exported() {
				fmt.Println("field", name+"."+field.Name(), show(field.Type()))
			}
		}
	} else {
		fmt.Println("type", name, show(declared.Underlying()))
	}
	for _, receiver := range []types.Type{declared, types.NewPointer(declared)} {
		methods := types.NewMethodSet(receiver)
		for i := range methods.Len() {
			if method := methods.At(i).Obj(); method.Exported() {
				fmt.Printf("(%s).%s %s\n", show(receiver), method.Name(), show(method.Type()))
			}
		}
	}
}

// show omits the names of a function's parameters and results, on which no program depends.
func show(shown types.Type) string {
	if f, ok := shown.(*types.Signature); ok && f.TypeParams() == nil {
		shown = types.NewSignatureType(nil, nil, nil, unnamed(f.Params()), unnamed(f.Results()), f.Variadic())
	}
	return strings.ReplaceAll(types.TypeString(shown, (*types.Package).Name), "tombolo.", "")
}

func unnamed(tuple *types.Tuple) *types.Tuple {
	variables := make([]*types.Var, tuple.Len())
	for i := range variables {
		variables[i] = types.NewParam(token.NoPos, nil, "", tuple.At(i).Type())
	}
	return types.NewTuple(variables...)
}
