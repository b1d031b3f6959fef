import java.io.FileOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.connector.Task;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.sink.SinkConnector;
import org.apache.kafka.connect.sink.SinkRecord;
import org.apache.kafka.connect.sink.SinkTask;

/** A connector that appends the key and the value of each record to a file, as two lines of JSON. */
public class Rows extends SinkConnector {
    private Map<String, String> settings;

    @Override public String version() { return "1"; }
    @Override public void start(Map<String, String> given) { settings = given; }
    @Override public Class<? extends Task> taskClass() { return Writer.class; }
    @Override public List<Map<String, String>> taskConfigs(int count) { return List.of(settings); }
    @Override public void stop() {}
    @Override public ConfigDef config() { return new ConfigDef(); }

    public static class Writer extends SinkTask {
        private final JsonConverter json = new JsonConverter();
        private String file;

        @Override public String version() { return "1"; }
        @Override public void stop() {}

        @Override public void start(Map<String, String> settings) {
            file = settings.get("file");
            json.configure(Map.of("schemas.enable", "false"), false);
        }

        @Override public void put(Collection<SinkRecord> records) {
            try (var out = new FileOutputStream(file, true)) {
                for (var record : records) {
                    var key = json.fromConnectData("", record.keySchema(), record.key());
                    var value = json.fromConnectData("", record.valueSchema(), record.value());
                    for (var line : List.of(key, value == null ? "null".getBytes() : value)) {
                        out.write(line);
                        out.write('\n');
                    }
                }
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }
}
