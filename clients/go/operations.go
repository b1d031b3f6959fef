package tombolo

import (
	"google.golang.org/protobuf/proto"

	pb "tombolo.example/tombolo/tombolov1"
)

// Operation changes a typed value or a document; see [Namespace.Mutate].
type Operation struct{ proto *pb.Operation }

// At applies the operation to a field of a map.
func (o Operation) At(path ...string) Operation {
	moved := o.clone()
	moved.FieldPath = path
	return Operation{moved}
}

func (o Operation) onlyRemoves() bool {
	return o.proto.GetDelete() != nil || o.proto.GetSetRemove() != nil
}

func (o Operation) clone() *pb.Operation {
	operation := &pb.Operation{}
	proto.Merge(operation, o.proto)
	return operation
}

// Add adds to a counter.
func Add(amount int64) Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_CounterAdd{CounterAdd: amount}}}
}

// AddMembers adds elements to a set.
func AddMembers(members ...string) Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_SetAdd{SetAdd: &pb.SetValue{Elements: toBytes(members)}}}}
}

// RemoveMembers removes elements from a set.
func RemoveMembers(members ...string) Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_SetRemove{SetRemove: &pb.SetValue{Elements: toBytes(members)}}}}
}

// Assign sets a register of a map.
func Assign(value []byte) Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_Assign{Assign: value}}}
}

// SetFlag switches a flag on or off.
func SetFlag(on bool) Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_Enable{Enable: on}}}
}

// Max raises a maximum to this value, if that is larger in byte order.
func Max(value []byte) Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_Maximum{Maximum: value}}}
}

// Min lowers a minimum to this value, if that is smaller in byte order.
func Min(value []byte) Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_Minimum{Minimum: value}}}
}

// Remove deletes a field of a map, or the whole value.
func Remove() Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_Delete{Delete: &pb.Remove{}}}}
}

// MergePatch applies the text of a JSON merge patch (RFC 7396) to a document.
func MergePatch(patch []byte) Operation {
	return Operation{&pb.Operation{Action: &pb.Operation_MergePatch{MergePatch: patch}}}
}
