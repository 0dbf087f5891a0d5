// Prints the types of all built-in Kubernetes kinds, one per line, in the form that table.py reads.
// generate.py runs it.
//
// Everything comes from Go's reflection over the structs that an apiserver serialises: field
// numbers from the `protobuf` tags, names and omission rules from the `json` tags.
package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"reflect"
	"slices"
	"strings"

	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	apiextensionsv1beta1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1beta1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes/scheme"
	apiregistrationv1 "k8s.io/kube-aggregator/pkg/apis/apiregistration/v1"
	apiregistrationv1beta1 "k8s.io/kube-aggregator/pkg/apis/apiregistration/v1beta1"
)

// Types whose JSON form their struct tags do not tell; codecs.py and schemas.py implement them.
var special = map[string]string{
	"meta.v1.Time":                                       "time",
	"meta.v1.MicroTime":                                  "microtime",
	"meta.v1.FieldsV1":                                   "raw",
	"runtime.RawExtension":                               "raw",
	"resource.Quantity":                                  "quantity",
	"intstr.IntOrString":                                 "int|string",
	"apiextensions.v1.JSON":                              "raw",
	"apiextensions.v1beta1.JSON":                         "raw",
	"apiextensions.v1.JSONSchemaPropsOrBool":             "JSONSchemaProps|bool",
	"apiextensions.v1beta1.JSONSchemaPropsOrBool":        "JSONSchemaProps|bool",
	"apiextensions.v1.JSONSchemaPropsOrArray":            "JSONSchemaProps|array",
	"apiextensions.v1beta1.JSONSchemaPropsOrArray":       "JSONSchemaProps|array",
	"apiextensions.v1.JSONSchemaPropsOrStringArray":      "JSONSchemaProps|names",
	"apiextensions.v1beta1.JSONSchemaPropsOrStringArray": "JSONSchemaProps|names",
}

var (
	toJSON  = reflect.TypeFor[json.Marshaler]()
	toProto = reflect.TypeFor[interface{ Marshal() ([]byte, error) }]()
	lines   = map[string]string{}
)

func main() {
	for _, add := range []func(*runtime.Scheme) error{
		apiextensionsv1.AddToScheme, apiextensionsv1beta1.AddToScheme,
		apiregistrationv1.AddToScheme, apiregistrationv1beta1.AddToScheme,
	} {
		if err := add(scheme.Scheme); err != nil {
			fail("%v", err)
		}
	}
	groups := map[string]string{}
	for kind, t := range scheme.Scheme.AllKnownTypes() {
		field, found := t.FieldByName("ObjectMeta")
		if !found || !field.Anonymous || kind.Version == runtime.APIVersionInternal {
			continue
		}
		if kind.Kind != t.Name() {
			fail("%v is the type %v", kind, t)
		}
		describe(t)
		version := kind.GroupVersion().String()
		if other, found := groups[version]; found && other != packageOf(t) {
			fail("%s is in %s and in %s", version, other, packageOf(t))
		}
		groups[version] = packageOf(t)
	}
	for _, version := range slices.Sorted(maps.Keys(groups)) {
		fmt.Println("group", version, groups[version])
	}
	for _, name := range slices.Sorted(maps.Keys(lines)) {
		fmt.Println("type", name+lines[name])
	}
}

// describe adds the line of a struct and of every struct below it.
func describe(t reflect.Type) {
	name := nameOf(t)
	if _, found := lines[name]; found {
		return
	}
	lines[name] = ""
	text := ""
	for i := range t.NumField() {
		field := t.Field(i)
		tag, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		number := "0"
		if parts := strings.Split(field.Tag.Get("protobuf"), ","); len(parts) > 1 {
			number = parts[1]
		}
		switch {
		case number == "0" && field.Name == "TypeMeta":
			text += " TypeMeta"
			continue
		case number == "0" || tag == "-":
			fail("%s.%s has no field number or no name", name, field.Name)
		}
		flags := ""
		for _, option := range strings.Split(options, ",") {
			flags += map[string]string{"omitempty": "?", "omitzero": "!"}[option]
		}
		text += fmt.Sprintf(" %s:%s:%s%s", tag, number, typeOf(field.Type, t), flags)
	}
	lines[name] = text
}

// typeOf names the type of a field of `owner`.
func typeOf(t, owner reflect.Type) string {
	if name, found := special[nameOf(t)]; found {
		return name
	}
	if reflect.PointerTo(t).Implements(toJSON) && t.Kind() != reflect.Pointer {
		fail("%v writes its own JSON", t)
	}
	switch t.Kind() {
	case reflect.Pointer:
		return "*" + typeOf(t.Elem(), owner)
	case reflect.Map:
		if t.Key().Kind() != reflect.String {
			fail("%v has keys that are not strings", t)
		}
		return "{}" + typeOf(t.Elem(), owner)
	case reflect.Slice:
		if t.Elem().Kind() == reflect.Uint8 {
			return "bytes"
		}
		element := typeOf(t.Elem(), owner)
		if !reflect.PointerTo(t).Implements(toProto) {
			return "[]" + element
		}
		if element != "string" {
			fail("%v is a message around %s", t, element)
		}
		return "strings"
	case reflect.Struct:
		describe(t)
		if packageOf(t) == packageOf(owner) {
			return t.Name()
		}
		return nameOf(t)
	case reflect.Float64:
		return "double"
	case reflect.Bool, reflect.String, reflect.Int32, reflect.Int64:
		return t.Kind().String()
	}
	fail("unsupported type %v in %v", t, owner)
	return ""
}

func nameOf(t reflect.Type) string { return packageOf(t) + "." + t.Name() }

// packageOf shortens `k8s.io/api/apps/v1` to `apps.v1`.
func packageOf(t reflect.Type) string {
	parts := strings.Split(t.PkgPath(), "/")
	last := parts[len(parts)-1]
	if len(last) > 1 && last[0] == 'v' && last[1] >= '0' && last[1] <= '9' {
		return parts[len(parts)-2] + "." + last
	}
	return last
}

func fail(format string, arguments ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", arguments...)
	os.Exit(1)
}
