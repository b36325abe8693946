# cython: language_level=3
"""Frame and message codecs (docs/protocol.md, "Frames"). The compiled counterpart of protocol/_frames.py.

For any input, ``encode_*`` raises only LocalProtocolError, and ``decode_*`` and ``check_*`` raise only
RemoteProtocolError. Import them from `zmqraft.protocol.frames`.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from zmqraft import _msgpack
from zmqraft import constants as _constants
from zmqraft.constants import ABSENT
from zmqraft.errors import LocalProtocolError, RemoteProtocolError, shown

cdef object _absent = ABSENT
cdef object _integer_max = _constants.INTEGER_MAX
cdef uint64_t INTEGER_MAX = _constants.INTEGER_MAX

if (_constants.REQUEST_ID_SIZE, _constants.ENTRY_HEADER_SIZE) != (REQUEST_ID_SIZE, ENTRY_HEADER_SIZE):
    raise ImportError("zmqraft._speedups.frames was compiled for another layout of log entries: build it again")
assert (ENTRY_TYPE_OFFSET, ENTRY_TERM_OFFSET, ENTRY_TERM_SIZE) == (12, 13, 7), "`entry_term` reads these bytes"

# The tags of MessagePack. An integer below 0x80 is its own tag, and larger integers follow in big-endian order.
cdef enum:
    NIL = 0xC0
    UINT8 = 0xCC
    UINT16 = 0xCD
    UINT32 = 0xCE

cdef bytes _EMPTY = b""
cdef bytes _ONE = b"\x01"
cdef bytes _NIL = b"\xc0"


cdef bint is_frame(object value):
    if type(value) is bytes or isinstance(value, (bytes, bytearray)):
        return True
    if not isinstance(value, memoryview):
        return False
    try:
        return value.format == "B" and value.ndim == 1 and value.contiguous
    except ValueError:  # The memoryview was released.
        return False


cdef inline bint is_integer(object value):
    return isinstance(value, int) and not isinstance(value, bool)


cdef int64_t to_integer(object value):
    """Return an int as a C integer, or -1 if it is outside 0 to INTEGER_MAX."""
    cdef int overflow
    cdef int64_t number = PyLong_AsLongLongAndOverflow(value, &overflow)
    if overflow or not 0 <= number <= <int64_t> INTEGER_MAX:
        return -1
    return number


cdef inline int64_t checked_integer(object value):
    """Like `to_integer`, but also return -1 if the value is not an int."""
    if not is_integer(value):
        return -1
    return to_integer(value)


cdef bytes to_bytes(object frame):
    """Return a received frame as bytes."""
    if type(frame) is bytes:
        return <bytes> frame
    if not is_frame(frame):
        raise RemoteProtocolError(f"a frame must be bytes, not {type(frame).__name__}")
    return bytes(frame)


cdef uint64_t load_uint(const uint8_t *source, Py_ssize_t size) noexcept nogil:
    cdef uint64_t value = 0
    while size > 0:
        size -= 1
        value = (value << 8) | source[size]
    return value


cdef void store_uint(uint8_t *target, uint64_t value, Py_ssize_t size) noexcept nogil:
    cdef Py_ssize_t position
    for position in range(size):
        target[position] = value & 0xFF
        value >>= 8


# --- scalars --------------------------------------------------------------------------------------------------------


cpdef bytes encode_bytes(value):
    """Return the bytes unchanged."""
    if type(value) is bytes:
        return <bytes> value
    if not is_frame(value):
        raise LocalProtocolError(f"expected bytes, not {type(value).__name__}")
    return bytes(value)


cpdef bytes decode_bytes(frame):
    """Return the bytes unchanged."""
    return to_bytes(frame)


cpdef bytes encode_string(value):
    """Encode a string as UTF-8, without a terminator."""
    if not isinstance(value, str):
        raise LocalProtocolError(f"expected a str, not {type(value).__name__}")
    try:
        return str.encode(value)
    except UnicodeEncodeError as error:
        raise LocalProtocolError(f"cannot be written as UTF-8: {shown(value)} at {error.start}") from None


cpdef str decode_string(frame):
    """Decode UTF-8 without a terminator."""
    cdef bytes data = to_bytes(frame)
    try:
        return PyUnicode_DecodeUTF8(PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), NULL)
    except UnicodeDecodeError as error:
        raise RemoteProtocolError(f"not UTF-8 at byte {error.start}") from None


cpdef bytes encode_uint(value):
    """Encode an unsigned integer in as few bytes as possible, little-endian.

    Args:
        value: An integer from 0 to ``2**53 - 1``.

    Returns:
        A frame of 1 to 7 bytes.

    Raises:
        LocalProtocolError: The value is not an int, or is out of range.
    """
    cdef int64_t number
    cdef uint8_t buffer[UINT_SIZE_MAX]
    cdef Py_ssize_t size = 0
    if not is_integer(value):
        raise LocalProtocolError(f"expected an int, not {type(value).__name__}")
    number = to_integer(value)
    if number < 0:
        raise LocalProtocolError(f"an integer must be 0 to {_integer_max}, not {shown(value)}")
    while True:
        buffer[size] = number & 0xFF
        size += 1
        number >>= 8
        if number == 0:
            return PyBytes_FromStringAndSize(<char *> buffer, size)


cpdef decode_uint(frame):
    """Decode a little-endian unsigned integer.

    Args:
        frame: 1 to 8 bytes. Trailing zero bytes are accepted.

    Returns:
        An integer from 0 to ``2**53 - 1``.

    Raises:
        RemoteProtocolError: The size or the value is out of range.
    """
    cdef bytes data = to_bytes(frame)
    cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
    cdef uint64_t value
    if not 1 <= size <= UINT_SIZE_MAX:
        raise RemoteProtocolError(f"a uint must have 1 to {UINT_SIZE_MAX} bytes, not {size}")
    value = load_uint(<const uint8_t *> PyBytes_AS_STRING(data), size)
    if value > INTEGER_MAX:
        raise RemoteProtocolError(f"an integer must be 0 to {_integer_max}, not {value}")
    return value


cpdef bytes encode_nuint(value):
    """Like `encode_uint`, but encode None as an empty frame."""
    if value is None:
        return _EMPTY
    return encode_uint(value)


cpdef decode_nuint(frame):
    """Like `decode_uint`, but return None for an empty frame."""
    cdef bytes data = to_bytes(frame)
    if PyBytes_GET_SIZE(data) == 0:
        return None
    return decode_uint(data)


cpdef bytes encode_bool(value):
    """Encode True as the byte 01 and False as an empty frame."""
    if value is True:
        return _ONE
    if value is False:
        return _EMPTY
    raise LocalProtocolError(f"expected a bool, not {type(value).__name__}")


cpdef decode_bool(frame):
    """Return whether the first byte exists and is nonzero."""
    cdef bytes data = to_bytes(frame)
    return PyBytes_GET_SIZE(data) > 0 and PyBytes_AS_STRING(data)[0] != 0


cpdef bytes encode_json(value):
    """Encode a JSON value as MessagePack. As in zmq-raft, integers beyond 32 bits become float64.

    Args:
        value: None, a bool, number or str, or a list or str-keyed dict of these.

    Returns:
        The frame.

    Raises:
        LocalProtocolError: JSON cannot represent the value, or it exceeds a size or nesting limit.
    """
    cdef int64_t number
    # The most common values take a fast path: None, a MessagePack fixint, and a MessagePack uint32.
    if value is None:
        return _NIL
    if type(value) is int:
        number = to_integer(value)
        if 0 <= number < 0x80:
            return PyBytes_FromStringAndSize([<char> number], 1)
        if 0x10000 <= number < 0x80000000:
            return PyBytes_FromStringAndSize(
                [<char> UINT32, <char> (number >> 24), <char> (number >> 16), <char> (number >> 8), <char> number], 5
            )
    return _msgpack.pack(value)


cpdef decode_json(frame):
    """Decode a JSON value from MessagePack.

    Args:
        frame: Exactly one MessagePack value.

    Returns:
        The value. Integral floats are converted to int.

    Raises:
        RemoteProtocolError: The frame is malformed, is not a JSON value, or exceeds a size or nesting limit.
    """
    cdef bytes data = to_bytes(frame)
    cdef const uint8_t *packed = <const uint8_t *> PyBytes_AS_STRING(data)
    cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
    # The most common values take a fast path: None, and unsigned integers such as indexes.
    if size == 1:
        if packed[0] < 0x80:
            return packed[0]
        if packed[0] == NIL:
            return None
    if size == 2 and packed[0] == UINT8:
        return packed[1]
    if size == 3 and packed[0] == UINT16:
        return packed[1] << 8 | packed[2]
    if size == 5 and packed[0] == UINT32:
        return <uint32_t> packed[1] << 24 | <uint32_t> packed[2] << 16 | <uint32_t> packed[3] << 8 | packed[4]
    return _msgpack.unpack(data)


cpdef bytes encode_request_id(value):
    """Return the 12 bytes of a request id."""
    cdef bytes request_id = encode_bytes(value) if is_frame(value) else _EMPTY
    if len(request_id) != REQUEST_ID_SIZE:
        raise LocalProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {shown(value)}")
    return request_id


cpdef bytes decode_request_id(frame):
    """Return the 12 bytes of a request id."""
    cdef bytes data = to_bytes(frame)
    if PyBytes_GET_SIZE(data) != REQUEST_ID_SIZE:
        raise RemoteProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {PyBytes_GET_SIZE(data)}")
    return data


# --- log entries ----------------------------------------------------------------------------------------------------


cpdef bytes encode_entry(request_id, entry_type, term, data):
    """Encode a log entry in its wire and file format.

    Args:
        request_id: 12 bytes.
        entry_type: An `EntryType`, stored in 1 byte.
        term: The term, stored in 7 bytes, little-endian.
        data: The payload, which must not be empty.

    Returns:
        The four fields, concatenated in this order.

    Raises:
        LocalProtocolError: An argument is invalid.
    """
    cdef bytes id_bytes, data_bytes, entry
    cdef int64_t type_number, term_number
    cdef uint8_t *target
    if not (is_frame(request_id) and is_frame(data)):
        raise LocalProtocolError("the request id and the data of a log entry must be bytes")
    id_bytes = encode_bytes(request_id)
    data_bytes = encode_bytes(data)
    if PyBytes_GET_SIZE(id_bytes) != REQUEST_ID_SIZE:
        raise LocalProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {PyBytes_GET_SIZE(id_bytes)}")
    type_number = checked_integer(entry_type)
    if not 0 <= type_number <= ENTRY_TYPE_MAX:
        raise LocalProtocolError(f"a log entry's type must be 0 to {ENTRY_TYPE_MAX}, not {shown(entry_type)}")
    term_number = checked_integer(term)
    if term_number < 0:
        raise LocalProtocolError(f"a term must be 0 to {_integer_max}, not {shown(term)}")
    if PyBytes_GET_SIZE(data_bytes) == 0:
        raise LocalProtocolError("the data of a log entry must not be empty")
    entry = PyBytes_FromStringAndSize(NULL, ENTRY_HEADER_SIZE + PyBytes_GET_SIZE(data_bytes))
    target = <uint8_t *> PyBytes_AS_STRING(entry)
    memcpy(target, PyBytes_AS_STRING(id_bytes), REQUEST_ID_SIZE)
    target[ENTRY_TYPE_OFFSET] = type_number
    store_uint(target + ENTRY_TERM_OFFSET, term_number, ENTRY_TERM_SIZE)
    memcpy(target + ENTRY_HEADER_SIZE, PyBytes_AS_STRING(data_bytes), PyBytes_GET_SIZE(data_bytes))
    return entry


cdef int check_header(const uint8_t *header, Py_ssize_t size) except -1:
    cdef uint64_t term
    if size <= ENTRY_HEADER_SIZE:
        raise RemoteProtocolError(f"a log entry must have more than {ENTRY_HEADER_SIZE} bytes, not {size}")
    if header[ENTRY_TYPE_OFFSET] > ENTRY_TYPE_MAX:
        raise RemoteProtocolError(f"a log entry's type must be 0 to {ENTRY_TYPE_MAX}, not {header[ENTRY_TYPE_OFFSET]}")
    term = load_uint(header + ENTRY_TERM_OFFSET, ENTRY_TERM_SIZE)
    if term > INTEGER_MAX:
        raise RemoteProtocolError(f"a term must be 0 to {_integer_max}, not {term}")
    return 0


cpdef check_entry(frame):
    """Raise RemoteProtocolError unless the frame is a log entry."""
    cdef Py_buffer buffer
    if type(frame) is bytes:
        check_header(<const uint8_t *> PyBytes_AS_STRING(<bytes> frame), PyBytes_GET_SIZE(<bytes> frame))
        return
    if not is_frame(frame):
        raise RemoteProtocolError(f"a frame must be bytes, not {type(frame).__name__}")
    PyObject_GetBuffer(frame, &buffer, PyBUF_SIMPLE)
    try:
        check_header(<const uint8_t *> buffer.buf, buffer.len)
    finally:
        PyBuffer_Release(&buffer)


cpdef check_entries(data, ends):
    """Raise RemoteProtocolError unless the data consists of log entries that end at these offsets."""
    cdef Py_buffer buffer
    cdef int64_t start = 0
    cdef int64_t end
    if not is_frame(data):
        raise RemoteProtocolError(f"a frame must be bytes, not {type(data).__name__}")
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    try:
        for item in ends:
            end = checked_integer(item)
            if not start < end <= buffer.len:
                raise RemoteProtocolError(f"a log entry ends at {shown(item)}, outside of {start} to {buffer.len}")
            check_header(<const uint8_t *> buffer.buf + start, end - start)
            start = end
        if start != buffer.len:
            raise RemoteProtocolError(f"{buffer.len - start} bytes after the last log entry")
    finally:
        PyBuffer_Release(&buffer)


cdef bytes encode_entry_frame(object frame):
    try:
        check_entry(frame)
    except RemoteProtocolError as error:
        raise LocalProtocolError(str(error)) from None
    return encode_bytes(frame)


cdef bytes decode_entry_frame(object frame):
    check_entry(frame)
    return to_bytes(frame)


# --- messages -------------------------------------------------------------------------------------------------------


cdef object encode_kind(int kind, object value):
    if kind == KIND_UINT:
        return encode_uint(value)
    if kind == KIND_BYTES:
        return encode_bytes(value)
    if kind == KIND_ENTRY:
        return encode_entry_frame(value)
    if kind == KIND_STRING:
        return encode_string(value)
    if kind == KIND_BOOL:
        return encode_bool(value)
    if kind == KIND_JSON:
        return encode_json(value)
    if kind == KIND_NUINT:
        return encode_nuint(value)
    return encode_request_id(value)


cdef object decode_kind(int kind, object frame):
    if kind == KIND_UINT:
        return decode_uint(frame)
    if kind == KIND_BYTES:
        return to_bytes(frame)
    if kind == KIND_ENTRY:
        return decode_entry_frame(frame)
    if kind == KIND_STRING:
        return decode_string(frame)
    if kind == KIND_BOOL:
        return decode_bool(frame)
    if kind == KIND_JSON:
        return decode_json(frame)
    if kind == KIND_NUINT:
        return decode_nuint(frame)
    return decode_request_id(frame)


cdef class MessageCodec:
    """Converts between the frames of a message and a tuple of values. `FramesProtocol` builds it from a schema.

    Args:
        name: The name of the message, for error messages.
        fields: The names of the fields, for error messages.
        kinds: One letter per field, which selects its encoding in `_KINDS`.
        required: The number of leading fields that must be present. The other fields are optional.
        repeated: Whether the last field is a list, which matches any number of frames.
        first: The value that the first frame must have, or None for any. That field must be required, and be bytes.
    """

    # `_KINDS` is the fallback's table. In this module, `encode_kind` and `decode_kind` take its place.

    def __init__(self, str name not None, fields, str kinds not None, Py_ssize_t required, bint repeated, bytes first):
        if len(fields) != len(kinds):
            raise ValueError(f"{name}: {len(fields)} fields of {len(kinds)} kinds")
        if first is not None and not (kinds.startswith("b") and required > 0):
            raise ValueError(f"{name}: the first field is not bytes, or not required")
        for kind in kinds:
            if kind not in "besjnrtu":  # The letters of `FrameKind`.
                raise KeyError(kind)
        self.name = name
        self.fields = tuple(fields)
        self.kinds = kinds.encode()
        self.count = len(self.fields)
        self.required = required
        self.repeated = repeated
        self.first = first

    def encode(self, values):
        """Return the frames. Raises LocalProtocolError if the values do not match the schema."""
        cdef Py_ssize_t count
        cdef object repeated_values = ()
        if not isinstance(values, (list, tuple)):
            raise LocalProtocolError(f"{self.name}: expected a tuple of values, not {type(values).__name__}")
        if len(values) > self.count:
            raise LocalProtocolError(f"{self.name} can have at most {self.count} fields, not {len(values)}")
        if self.repeated and len(values) == self.count:
            repeated_values = values[self.count - 1]
            values = values[:self.count - 1]
            if not isinstance(repeated_values, (list, tuple)):
                field = self.fields[self.count - 1]
                raise LocalProtocolError(f"{self.name}: {field}: expected a list, not {type(repeated_values).__name__}")
        count = self.present(values)
        # Frames are identified by position, so repeated values need every field before them, even an optional one.
        if count < self.required or (repeated_values and count < self.count - 1):
            raise LocalProtocolError(f"{self.name}: {self.fields[count]} is missing")
        return self.encode_fields(values, count, repeated_values)

    cdef list encode_fields(self, values, Py_ssize_t count, repeated_values):
        """Return the frames for the first ``count`` values, followed by those for the repeated field."""
        cdef list frames = []
        # The field that is being encoded, which an error message names.
        cdef Py_ssize_t position = 0
        try:
            if self.first is not None and encode_bytes(values[0]) != self.first:
                raise LocalProtocolError(f"expected {self.first!r}, not {shown(values[0])}")
            while position < count:
                frames.append(encode_kind(self.kinds[position], values[position]))
                position += 1
            if repeated_values:
                position = self.count - 1
                for value in repeated_values:
                    frames.append(encode_kind(self.kinds[position], value))
        except LocalProtocolError as error:
            raise LocalProtocolError(f"{self.name}: {self.fields[position]}: {error}") from None
        return frames

    def decode(self, frames):
        """Return the values. Raises RemoteProtocolError if the frames do not match the schema."""
        cdef Py_ssize_t total, single_count, present_count
        # The field that is being decoded, which an error message names.
        cdef Py_ssize_t position = 0
        cdef list values = []
        cdef list repeated_values = []
        if not isinstance(frames, (list, tuple)):
            raise RemoteProtocolError(f"{self.name}: expected a list of frames, not {type(frames).__name__}")
        total = len(frames)
        if total < self.required:
            raise RemoteProtocolError(f"{self.name} must have at least {self.required} frames, not {total}")
        # The number of fields that take one frame each, and how many of those fields have their frame.
        single_count = self.count - 1 if self.repeated else self.count
        present_count = min(total, single_count)
        try:
            if self.first is not None and to_bytes(frames[0]) != self.first:
                raise RemoteProtocolError(f"expected {self.first!r}, not {shown(frames[0])}")
            while position < present_count:
                values.append(decode_kind(self.kinds[position], frames[position]))
                position += 1
            # A missing field becomes None. A missing JSON field becomes ABSENT, because None is a valid JSON value.
            while position < single_count:
                values.append(_absent if self.kinds[position] == KIND_JSON else None)
                position += 1
            if self.repeated:
                for frame in frames[single_count:]:
                    repeated_values.append(decode_kind(self.kinds[single_count], frame))
                values.append(repeated_values)
        except RemoteProtocolError as error:
            raise RemoteProtocolError(f"{self.name}: {self.fields[position]}: {error}") from None
        return tuple(values)

    cdef Py_ssize_t present(self, values) except -1:
        """Return the number of values, ignoring trailing ones that represent missing frames."""
        cdef Py_ssize_t count = len(values)
        cdef bint is_missing
        while count > self.required:
            value = values[count - 1]
            is_missing = value is _absent or (value is None and self.kinds[count - 1] != KIND_JSON)
            if not is_missing:
                break
            count -= 1
        return count
