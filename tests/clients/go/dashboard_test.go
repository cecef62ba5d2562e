package clients

import (
	"os"
	"testing"

	"github.com/grafana/grafana-foundation-sdk/go/cog/plugins"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
)

func TestTheDashboardFitsGrafanasSchema(t *testing.T) {
	plugins.RegisterDefaultPlugins()
	var board dashboard.Dashboard
	// The SDK may report success as an empty list of errors.
	if err := board.UnmarshalJSONStrict(must(os.ReadFile(os.Getenv("DASHBOARD")))); err != nil && err.Error() != "" {
		t.Fatal(err)
	}
	check(board.Validate())
}
