// An accelerator whose memory is main memory. Each operation checks CUDA's rules on devices, is counted, and runs the CPU kernel.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/alloc_cpu.h>
#include <torch/library.h>

#include <pthread.h>

#include <atomic>
#include <condition_variable>
#include <map>
#include <mutex>
#include <set>
#include <thread>

using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::DispatchKey;
using c10::Stream;

// Python reads and writes these through ctypes.
extern "C" {
struct Counts {
  int64_t kernels, waits, uploaded, downloaded, pageable, memory;
} counts;
struct Settings {
  int64_t devices, float64, initialized, forked;
  c10::GeneratorImpl* generator;  // null if kernels draw from the CPU's
} settings;
}

namespace {

constexpr auto GPU = c10::DeviceType::PrivateUse1;
const c10::DispatchKeySet CPU_KERNEL(DispatchKey::CPU);
thread_local DeviceIndex current = 0;  // as in CUDA, a new thread starts at device 0

bool on_gpu(const Tensor& t) { return t.defined() && t.device().type() == GPU; }

// -- memory ----------------------------------------------------------------------------------------------------------

// The memory that kernels on side streams have written, until an event is recorded there or the host waits for them.
struct Unordered {
  std::mutex mutex;
  std::map<const void*, std::pair<c10::StreamId, std::thread::id>> writers;

  void use(const void* data, c10::StreamId stream, bool writes) {
    std::lock_guard lock(mutex);
    auto thread = std::this_thread::get_id();
    if (auto found = writers.find(data); found != writers.end())
      TORCH_CHECK(found->second.first == stream || found->second.second == thread, "a race with another thread's stream");
    if (writes && stream && data) writers[data] = {stream, thread};
  }
  template <class Predicate>
  void forget(Predicate predicate) {
    std::lock_guard lock(mutex);
    std::erase_if(writers, [&](auto& entry) { return predicate(entry.first, entry.second.first); });
  }
};
auto& unordered = *new Unordered;

// The bytes of the devices' tensors. Several storages can be aliases of one block, which counts once.
struct Usage {
  std::mutex mutex;
  std::map<const void*, std::pair<int64_t, int64_t>> blocks;  // the storages and the bytes of each
  int64_t total = 0;

  void add(const void* data, int64_t bytes) {
    std::lock_guard lock(mutex);
    if (!blocks.try_emplace(data, 0, bytes).first->second.first++) total += bytes;
    counts.memory = std::max(counts.memory, total);
  }
  void remove(const void* data) {
    std::lock_guard lock(mutex);
    auto& [storages, bytes] = blocks.at(data);
    if (--storages) return;
    total -= bytes;
    blocks.erase(data);
    unordered.forget([&](auto written, auto) { return written == data; });
  }
};
auto& usage = *new Usage;  // never destroyed, as tensors may outlive this library

struct DeviceMemory : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    void* data = c10::alloc_cpu(bytes);
    if (data) usage.add(data, bytes);
    return {data, data, [](void* data) { usage.remove(data), c10::free_cpu(data); }, Device(GPU, current)};
  }
  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }
} device_memory;

struct PinnedMemory : DeviceMemory {
  static inline std::mutex mutex;
  static inline auto& blocks = *new std::set<const void*>;  // never destroyed, as tensors may outlive this library

  c10::DataPtr allocate(size_t bytes) override {
    void* data = c10::alloc_cpu(bytes);
    std::lock_guard lock(mutex);
    blocks.insert(data);
    return {data, data, release, Device(at::kCPU)};
  }
  static void release(void* data) {
    std::lock_guard lock(mutex);
    blocks.erase(data);
    c10::free_cpu(data);
  }
  static bool holds(const void* data) {
    std::lock_guard lock(mutex);
    return blocks.count(data);
  }
} pinned_memory;

struct Owner {
  c10::Storage storage;
  const void* counted;

  Owner(const c10::Storage& storage, bool gpu) : storage(storage), counted(gpu ? storage.data() : nullptr) {
    if (counted) usage.add(counted, storage.nbytes());
  }
  ~Owner() {
    if (counted) usage.remove(counted);
  }
};

// The same memory as a tensor of another device.
Tensor alias(const Tensor& t, Device device) {
  bool gpu = device.type() == GPU;
  TORCH_CHECK_TYPE(!gpu || settings.float64 || t.scalar_type() != at::kDouble, "this device has no float64");
  auto* owner = new Owner(t.storage(), gpu);
  c10::DataPtr data(owner->storage.mutable_data(), owner, [](void* o) { delete static_cast<Owner*>(o); }, device);
  c10::Storage storage({}, owner->storage.nbytes(), std::move(data), gpu ? &device_memory : c10::GetCPUAllocator(), true);
  c10::DispatchKeySet keys(gpu ? DispatchKey::PrivateUse1 : DispatchKey::CPU);
  Tensor result = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), keys, t.dtype());
  result.unsafeGetTensorImpl()->set_sizes_and_strides(t.sizes(), t.strides(), t.storage_offset());
  return result;
}

// -- streams ---------------------------------------------------------------------------------------------------------

// Each thread has a current stream. Its work is done at once, unless the stream waits in a collective.
thread_local c10::StreamId current_stream = 0;
constexpr c10::StreamId NO_STREAM = -1, ALL_STREAMS = -2;
std::atomic<c10::StreamId> streams = 0;
std::mutex blocked_mutex;
auto& unblocked = *new std::condition_variable;
auto& blocked = *new std::multiset<c10::StreamId>;

bool is_blocked(c10::StreamId stream) { return stream == ALL_STREAMS ? !blocked.empty() : blocked.count(stream); }

extern "C" void block_stream(int64_t stream, bool blocks) {
  std::lock_guard lock(blocked_mutex);
  if (blocks) blocked.insert(stream);
  else blocked.erase(blocked.find(stream));
  unblocked.notify_all();
}

// -- copies ----------------------------------------------------------------------------------------------------------

// A non-blocking download arrives only when the host synchronises, so code that reads it too early gets stale numbers.
std::mutex downloads_mutex;
auto& downloads = *new std::vector<std::pair<Tensor, Tensor>>;

void finish_downloads() {
  std::vector<std::pair<Tensor, Tensor>> finished;
  std::lock_guard lock(downloads_mutex);
  finished.swap(downloads);
  for (auto& [from, to] : finished) to.copy_(from);
}

void host_waits(c10::StreamId stream = current_stream) {
  counts.waits++;
  unordered.forget([&](auto, auto writer) { return stream < 0 || writer == stream; });
  {
    std::unique_lock lock(blocked_mutex);
    unblocked.wait(lock, [&] { return !is_blocked(stream); });
  }
  finish_downloads();
}

Tensor copy(const Tensor& from, const Tensor& to, bool non_blocking) {
  if (!to.numel()) return to;
  // MPS converts on the device before it downloads.
  TORCH_CHECK_TYPE(settings.float64 || to.scalar_type() != at::kDouble, "this device cannot copy into float64");
  Tensor source = alias(from, at::kCPU), target = alias(to, at::kCPU);
  if (on_gpu(from) && on_gpu(to)) {
    counts.kernels++;
  } else {
    bool pinned = PinnedMemory::holds((on_gpu(to) ? from : to).storage().data());
    (on_gpu(to) ? counts.uploaded : counts.downloaded) += to.nbytes();
    if (!pinned) counts.pageable += to.nbytes();
    if (!non_blocking || (!pinned && on_gpu(from))) {
      host_waits();
    } else if (on_gpu(from)) {
      std::lock_guard lock(downloads_mutex);
      downloads.emplace_back(source.clone(), target);
      return to;
    }
  }
  target.copy_(source);
  return to;
}

// -- the runtime -----------------------------------------------------------------------------------------------------

struct Guard : c10::impl::NoOpDeviceGuardImpl<GPU> {
  DeviceIndex deviceCount() const noexcept override { return settings.devices; }
  Device getDevice() const override { return {GPU, current}; }
  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < settings.devices, "invalid device ordinal");
    settings.initialized = true;
    uncheckedSetDevice(device);
  }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) current = device.index();
  }
  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }
  Stream getStream(Device device) const noexcept override {
    return Stream(Stream::UNSAFE, getDefaultStream(device).device(), current_stream);
  }
  Stream getDefaultStream(Device device) const override {
    return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
  }
  Stream getNewStream(Device device, int) const override {
    return Stream(Stream::UNSAFE, getDefaultStream(device).device(), ++streams);
  }
  Stream exchangeStream(Stream stream) const noexcept override {
    Stream before = getStream(stream.device());
    current_stream = stream.id();
    return before;
  }
  // An event holds the stream behind whose collective it was recorded, with an offset because null means no event.
  void record(void** event, const Stream& stream, const DeviceIndex, const c10::EventFlag) const override {
    unordered.forget([&](auto, auto writer) { return writer == stream.id(); });
    std::lock_guard lock(blocked_mutex);
    *event = reinterpret_cast<void*>(2 + (is_blocked(stream.id()) ? stream.id() : NO_STREAM));
  }
  static c10::StreamId stream_of(void* event) { return event ? reinterpret_cast<intptr_t>(event) - 2 : NO_STREAM; }
  void block(void*, const Stream&) const override {}
  bool queryEvent(void* event) const override {
    if (std::lock_guard lock(blocked_mutex); is_blocked(stream_of(event))) return false;
    finish_downloads();
    return true;
  }
  void synchronizeEvent(void* event) const override { host_waits(stream_of(event)); }
  void synchronizeStream(const Stream& stream) const override { host_waits(stream.id()); }
  void synchronizeDevice(const DeviceIndex) const override { host_waits(ALL_STREAMS); }
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

struct Hooks : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  bool isPinnedPtr(const void* data) const override { return PinnedMemory::holds(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  const at::Generator& getDefaultGenerator(DeviceIndex) const override { return at::detail::getDefaultCPUGenerator(); }
};

const bool registered = [] {
  c10::SetAllocator(GPU, &device_memory);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  pthread_atfork(nullptr, nullptr, [] { settings.forked = settings.initialized; });
  return true;
}();

// -- operations ------------------------------------------------------------------------------------------------------

using Names = const std::set<std::string>;
Names VIEWS{"as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "set_", "is_set_to"};
Names WITHOUT_KERNEL{"empty", "empty_strided", "resize_", "_local_scalar_dense"};
// The host needs a value, or the shape of the result depends on values.
Names READS{"_local_scalar_dense", "nonzero", "equal", "masked_select", "_unique2", "bincount", "repeat_interleave"};

// A kernel checks values by an assertion, after which the process cannot use the device again.
std::atomic<bool> spoiled = false;

bool is_assertion(const std::string& name, const std::string& message) {
  for (auto text : {"out of bounds", "index out of range", "between 0 and 1"})
    if (message.find(text) != message.npos) return true;
  return name == "_assert_async";
}

template <class Function>
c10::IValue map_tensors(const c10::IValue& value, Function function) {
  if (value.isTensor()) return value.toTensor().defined() ? c10::IValue(function(value.toTensor())) : value;
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), function));
  return list;
}

void run(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& arguments = op.schema().arguments();
  std::string name = op.schema().name().substr(op.schema().name().find("::") + 2);
  if (VIEWS.count(name)) return op.redispatchBoxed(CPU_KERNEL, stack);
  TORCH_CHECK(!settings.forked, "Cannot re-initialize the device in a forked subprocess");
  settings.initialized = true;
  counts.kernels += !WITHOUT_KERNEL.count(name);
  if (READS.count(name)) host_waits();

  Device device(GPU, current);
  std::vector<std::pair<Tensor, Tensor>> inputs;  // each on the device and on the host
  size_t first = stack->size() - arguments.size();
  for (size_t i = 0; i < arguments.size(); i++) {
    auto& value = (*stack)[first + i];
    if (value.isDevice()) {
      if (value.toDevice().has_index()) device = value.toDevice();
      value = Device(at::kCPU);
    }
    TORCH_CHECK(!value.isGenerator(), "mixed devices: the generator of ", name, " is on the cpu");
    if (settings.generator && arguments[i].name() == "generator")
      value = at::Generator(c10::intrusive_ptr<c10::GeneratorImpl>::reclaim_copy(settings.generator));
    bool subscript = arguments[i].name() == "indices" && name.find("index") != name.npos && !inputs.empty();
    value = map_tensors(value, [&](const Tensor& t) {
      if (subscript && (!on_gpu(t) || t.scalar_type() == at::kBool)) host_waits();  // x[i] uploads i, or counts a mask
      if (!on_gpu(t)) {
        bool scalar = !t.dim() && !arguments[i].alias_info();
        TORCH_CHECK(subscript || scalar, "mixed devices: argument ", arguments[i].name(), " of ", name, " is on the cpu");
        return t;
      }
      TORCH_CHECK(inputs.empty() || t.device() == device, "mixed devices: ", name, " got ", device, " and ", t.device());
      device = t.device();
      unordered.use(t.storage().data(), current_stream, arguments[i].alias_info());
      for (auto& [own, host] : inputs)
        if (own.is_same(t)) return host;
      return inputs.emplace_back(t, alias(t, at::kCPU)).second;
    });
  }

  TORCH_CHECK(!spoiled, "device-side assert triggered by an earlier kernel");
  try {
    op.redispatchBoxed(CPU_KERNEL, stack);
  } catch (const c10::Error& error) {
    if (is_assertion(name, error.msg())) spoiled = true;
    throw;
  }

  for (auto& [own, host] : inputs) {  // the kernel may have resized its `out`
    auto* tensor = own.unsafeGetTensorImpl();
    if (own.storage().data() != host.storage().data()) tensor->set_storage_keep_dtype(alias(host, device).storage());
    if (own.sizes() != host.sizes() || own.strides() != host.strides())
      tensor->set_sizes_and_strides(host.sizes(), host.strides());
  }
  for (size_t i = first; i < stack->size(); i++)
    (*stack)[i] = map_tensors((*stack)[i], [&](const Tensor& t) {
      for (auto& [own, host] : inputs)
        if (host.is_same(t)) return own;
      return alias(t, device);
    });
}

}  // namespace

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) { library.fallback(torch::CppFunction::makeFromBoxedFunction<&run>()); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("_copy_from", copy);
  // These have a generic implementation, which would be preferred to the fallback.
  for (auto name : {"convolution", "convolution_backward", "native_group_norm", "native_layer_norm"})
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&run>());
}
