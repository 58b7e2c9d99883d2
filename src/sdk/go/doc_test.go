package ratelimit_test

// The API reference is generated from the doc comments.

import (
	"go/ast"
	"go/doc"
	"go/doc/comment"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var publicPackages = []string{".", "grpclimit", "ratelimittest"}

func TestEverythingExportedIsDocumented(t *testing.T) {
	for _, directory := range publicPackages {
		for name, text := range docComments(readPackage(t, directory)) {
			if text == "" {
				t.Errorf("%s: %s has no doc comment", directory, name)
			}
		}
	}
}

func TestDocLinksResolve(t *testing.T) {
	// Rendering removes the brackets of a link only if its target exists.
	brokenLink := regexp.MustCompile(`\[[\w./-]+\]`)
	for _, directory := range publicPackages {
		pkg := readPackage(t, directory)
		for name, text := range docComments(pkg) {
			if link := brokenLink.Find(pkg.Text(text)); link != nil {
				t.Errorf("%s: the comment of %s has the broken link %s", directory, name, link)
			}
		}
	}
}

// packageExamples returns the code blocks of the package comments, which TestExamples runs.
func packageExamples(t *testing.T) []codeBlock {
	var examples []codeBlock
	for _, directory := range publicPackages {
		pkg := readPackage(t, directory)
		for _, block := range pkg.Parser().Parse(pkg.Doc).Content {
			if code, isCode := block.(*comment.Code); isCode {
				examples = append(examples, codeBlock{language: "go", code: code.Text})
			}
		}
	}
	return examples
}

// readPackage returns the exported declarations of the package in directory.
func readPackage(t *testing.T, directory string) *doc.Package {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(directory, "*.go"))
	check(t, err)
	fileSet := token.NewFileSet()
	var files []*ast.File
	for _, path := range paths {
		if !strings.HasSuffix(path, "_test.go") {
			file, err := parser.ParseFile(fileSet, path, nil, parser.ParseComments)
			check(t, err)
			files = append(files, file)
		}
	}
	pkg, err := doc.NewFromFiles(fileSet, files, directory)
	check(t, err)
	return pkg
}

// docComments maps each name in pkg, such as "Decision.Allowed", to its comment.
func docComments(pkg *doc.Package) map[string]string {
	comments := map[string]string{"package " + pkg.Name: pkg.Doc}
	functions := slices.Clone(pkg.Funcs)
	values := slices.Concat(pkg.Consts, pkg.Vars)
	for _, typ := range pkg.Types {
		comments[typ.Name] = typ.Doc
		for _, method := range typ.Methods {
			comments[typ.Name+"."+method.Name] = method.Doc
		}
		for _, field := range fieldsOf(typ) {
			comments[typ.Name+"."+fieldName(field)] = field.Doc.Text()
		}
		functions = append(functions, typ.Funcs...)
		values = slices.Concat(values, typ.Consts, typ.Vars)
	}

	for _, function := range functions {
		comments[function.Name] = function.Doc
	}
	for _, value := range values {
		if !value.Decl.Lparen.IsValid() {
			comments[value.Names[0]] = value.Doc
			continue
		}
		// The comment of a group does not say what each of its members means.
		for _, spec := range value.Decl.Specs {
			member := spec.(*ast.ValueSpec)
			comments[member.Names[0].Name] = member.Doc.Text()
		}
	}
	return comments
}

// fieldsOf returns the fields of a struct, or the methods of an interface.
func fieldsOf(typ *doc.Type) []*ast.Field {
	switch definition := typ.Decl.Specs[0].(*ast.TypeSpec).Type.(type) {
	case *ast.StructType:
		return definition.Fields.List
	case *ast.InterfaceType:
		return definition.Methods.List
	default:
		return nil
	}
}

func fieldName(field *ast.Field) string {
	if isEmbedded := len(field.Names) == 0; isEmbedded {
		return types.ExprString(field.Type)
	}
	return field.Names[0].Name
}
